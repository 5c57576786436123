# kubectl patch cdi cdi --type merge --patch-file deploy/kubevirt/cdi-settings.yaml
spec:
  config:
    # CDI downloads and uploads an image to such a volume, fills the disk from there, and deletes the volume.
    scratchSpaceStorageClass: sealblk-ext4
    # A machine's disk has no file system around it, so its PVC need not be larger than the user wants.
    filesystemOverhead:
      storageClass:
        sealblk: "0"
