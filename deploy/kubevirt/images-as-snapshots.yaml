# Has CDI keep the golden images of a DataImportCron as VolumeSnapshots. Apply it together with deploy/csi/snapshot-class.yaml:
#
#   kubectl patch storageprofile sealblk --type=merge --patch-file=deploy/kubevirt/images-as-snapshots.yaml
#
# It is not a part of storage-profile.yaml, because CDI has no fallback for it: without that class, no image would become ready.
spec:
  dataImportCronSourceFormat: snapshot
