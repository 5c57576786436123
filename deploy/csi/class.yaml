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
  # All users of a pod may use what is in a volume's folder.
  fsGroupPolicy: None
---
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
