# A class as the documentation of StorageOS has it, with only the provisioner changed, and the Secret that it names.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: ondat-encryption
provisioner: csi.sealblk.io
allowVolumeExpansion: true
parameters:
  csi.storage.k8s.io/fstype: ext4
  storageos.com/encryption: "true"
  storageos.com/replicas: "2"
  storageos.com/failure-mode: soft
  csi.storage.k8s.io/secret-name: storageos-api
  csi.storage.k8s.io/secret-namespace: storageos
---
apiVersion: v1
kind: Namespace
metadata:
  name: storageos
---
apiVersion: v1
kind: Secret
metadata:
  namespace: storageos
  name: storageos-api
stringData:
  username: storageos
  password: storageos
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: xfs
provisioner: csi.sealblk.io
allowVolumeExpansion: true
mountOptions: [noatime]
parameters:
  csi.storage.k8s.io/fstype: xfs
  storageos.com/encryption: "true"
