# sealblk's image. None is published yet: `make image IMAGE=REGISTRY/sealblk` builds and pushes one, and a chart that
# `make chart` makes after that has its name here.
image: sealblk:0.10.0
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

# Whether all pods move off a lost node that have a controller and only PVCs of sealblk. Without this, only pods with
# the label storageos.com/fenced=true do.
fenceAllPods: false

# The only namespaces, besides sealblk-system, in which sealblk may use Secrets, such as [vms, images].
# PVCs of sealblk in other namespaces stay pending. With none, sealblk may use the Secrets of every namespace.
keyNamespaces: []

# The root directory of the kubelets.
kubeletDir: /var/lib/kubelet
# The kubelets' kubeconfig on the nodes. Those of kubeadm, RKE2, K3s, k0s, MicroK8s, GKE, EKS and AKS are found without it.
kubeletKubeconfig: ""
# Where the nodes get the program. The directory has to be writable, and to allow programs.
programDir: /opt/sealblk/bin

# The pods. `resources` changes those of the container that does the work, and `sidecarResources` those of the others.
# Tolerations and node selectors are added to sealblk's own.
controller: {resources: {}, tolerations: [], nodeSelector: {}}
csi: {resources: {}, sidecarResources: {}, tolerations: [], nodeSelector: {}}
node: {resources: {}, sidecarResources: {}, tolerations: [], nodeSelector: {}}
replica: {resources: {}, tolerations: [], nodeSelector: {}}
exporter: {resources: {}, tolerations: [], nodeSelector: {}}

# Objects for the Prometheus Operator.
monitoring:
  podMonitor: false
  prometheusRule: false
  # The labels by which your Prometheus selects them, such as {release: kube-prometheus-stack}.
  labels: {}
  # The only namespaces whose pods may read the metrics, such as [monitoring]. With none, every pod may. Needs no operator.
  scraperNamespaces: []

# The pod sealblk-tools, for commands. Backups bring it, too.
tools: {enabled: false, resources: {}, sidecarResources: {}, tolerations: [], nodeSelector: {}}

# Nightly backups. They need the Secret sealblk-backup in the namespace sealblk-system.
backup:
  enabled: false
  schedule: "0 2 * * *"
  keepDaily: 7
  keepWeekly: 4
  # The time within which all backups are read back, such as 30d, 2w or 1y, or "off".
  verify: 30d
  # How long the backups of a deleted PVC stay, or "off" for ever.
  expire: "off"
  # True stops the reminder to save the namespace keys.
  keyIsSaved: false
  # For a target that is a directory: a PVC in sealblk-system, which the job and sealblk-tools get at /backups.
  persistentVolumeClaim: ""
  resources: {}
  sidecarResources: {}
  tolerations: []
  nodeSelector: {}

# Do not set this. It shows whether `helm upgrade --reuse-values` has brought the values of an earlier chart along.
valuesOfChart:
