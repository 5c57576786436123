# kubectl -n kubevirt patch kubevirt kubevirt --type merge --patch-file deploy/kubevirt/kubevirt-settings.yaml
spec:
  configuration:
    # The class of the PVCs with the persistent TPM and EFI state of machines.
    vmStateStorageClass: sealblk-ext4
