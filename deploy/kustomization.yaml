# sealblk for a cluster: the controller, which makes keys and certificates; what a Volume is; a replica on each labelled
# node; the CSI driver; and the exporter. docs/kubernetes/install.md says what else there is to do.
#
#   kubectl apply -k deploy/
#
# Not in here, as they need an address, a number or another version: disruption-budget.yaml and
# replicas/disruption-budget.yaml (Kubernetes 1.21), volume-rules.yaml (1.25), network-policies.yaml, metrics-policies.yaml,
# priority-quotas.yaml. Nor are csi/snapshot-class.yaml and pod-monitor.yaml, whose kinds not every cluster has.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - namespace.yaml
  - controller-permissions.yaml
  - controller.yaml
  - certificates.yaml
  - node-permissions.yaml
  - volumes.yaml
  - webhooks.yaml
  - replicas/namespace.yaml
  - replicas/account.yaml
  - replicas/daemonset.yaml
  - csi/class.yaml
  - csi/permissions.yaml
  - csi/controller.yaml
  - csi/guard.yaml
  - csi/node.yaml
  - exporter.yaml
# The image of all of them, and of the Helm chart. `make image` sets it, and so does `deploy/image/name REGISTRY/sealblk`.
# Without a newTag, the tag is the version.
images:
  - {name: sealblk, newName: "sealblk"}
