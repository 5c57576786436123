# Tells CDI, which fills disks with images, how to make PVCs of the class `sealblk`. CDI makes this object for each class
# itself, and knows the properties only of drivers in its own list.
apiVersion: cdi.kubevirt.io/v1beta1
kind: StorageProfile
metadata:
  name: sealblk
spec:
  claimPropertySets:
    # Live migration needs ReadWriteMany. Only one virtual machine at a time can use a disk all the same.
    - accessModes: [ReadWriteMany]
      volumeMode: Filesystem
  # Without the VolumeSnapshotClass of deploy/csi/snapshot-class.yaml, CDI copies instead.
  cloneStrategy: snapshot
