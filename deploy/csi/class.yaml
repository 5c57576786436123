apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.sealblk.io
  labels:
    app.kubernetes.io/name: sealblk
spec:
  # A volume can be served on every node.
  attachRequired: false
  podInfoOnMount: false
  # Pods whose PVCs wait for them (WaitForFirstConsumer) start only while there is room for their volumes.
  storageCapacity: true
  # The kubelet gives a file system to the pod's fsGroup. All users of a pod may use a virtual machine's disk.
  fsGroupPolicy: ReadWriteOnceWithFSType
  # With SELinux a file system is mounted with the pod's label, and its files need not be labelled one by one.
  seLinuxMount: true
---
# Disks for virtual machines.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: sealblk
  labels:
    app.kubernetes.io/name: sealblk
  annotations:
    # Whether PVCs without a class get this one.
    storageclass.kubernetes.io/is-default-class: "false"
provisioner: csi.sealblk.io
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
parameters:
  replicas: "3"
  # `sealblk controller` makes a key for each PVC of a class with this parameter.
  storageos.com/encryption: "true"
  # The key as text, which the controller keeps beside it. Without it, no volume is made.
  csi.storage.k8s.io/provisioner-secret-namespace: ${pvc.namespace}
  csi.storage.k8s.io/provisioner-secret-name: ${pvc.annotations['storageos.com/encryption-secret-name']}-text
  csi.storage.k8s.io/node-stage-secret-namespace: ${pvc.namespace}
  csi.storage.k8s.io/node-stage-secret-name: ${pvc.annotations['storageos.com/encryption-secret-name']}-text
---
# File systems for all other pods, and block devices for PVCs with `volumeMode: Block`.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: sealblk-ext4
  labels:
    app.kubernetes.io/name: sealblk
  annotations:
    # Whether PVCs without a class get this one.
    storageclass.kubernetes.io/is-default-class: "false"
provisioner: csi.sealblk.io
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
parameters:
  csi.storage.k8s.io/fstype: ext4
  replicas: "3"
  # The driver takes the key that `sealblk controller` has named in the PVC.
  storageos.com/encryption: "true"
