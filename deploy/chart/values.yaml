# sealblk's image. None is published yet: `make image IMAGE=REGISTRY/sealblk` builds and pushes one, and a chart that
# `make chart` makes after that has its name here.
image: sealblk:0.8.0
# Secrets with the password of that image's registry, such as [{name: registry}], in both namespaces of sealblk.
imagePullSecrets: []
# Where the CSI sidecars of Kubernetes come from: a mirror, if nodes cannot reach this registry.
sidecarRegistry: registry.k8s.io
# Whether PVCs without a class get a disk of sealblk. Such a disk has no file system, which KubeVirt's PVCs for TPM
# and EFI state and CDI's scratch space need. So with `true`, KubeVirt's `vmStateStorageClass` and CDI's
# `scratchSpaceStorageClass` must name the class sealblk-ext4.
defaultClass: false
# Whether PVCs without a class get a file system of the class sealblk-ext4. Set at most one of the two.
defaultExt4Class: false
