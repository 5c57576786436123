# Tells CDI and KubeVirt that PVCs of the class `sealblk-ext4` are for one node. The class has CDI's scratch space, and
# the TPM and EFI state of machines. Without this, KubeVirt would ask for ReadWriteMany, which no file system offers.
apiVersion: cdi.kubevirt.io/v1beta1
kind: StorageProfile
metadata:
  name: sealblk-ext4
spec:
  claimPropertySets:
    - accessModes: [ReadWriteOnce]
      volumeMode: Filesystem
  cloneStrategy: snapshot
