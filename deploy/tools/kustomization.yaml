# A pod in which `kubectl exec` runs sealblk's commands: see docs/kubernetes/monitoring.md. Needs deploy/.
#
#   kubectl apply -k deploy/tools
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - permissions.yaml
  - tools.yaml
# `deploy/image/name` sets this.
images:
  - {name: sealblk, newName: "sealblk"}
