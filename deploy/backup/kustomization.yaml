# Nightly backups of PVCs, and the pod for restores: see docs/kubernetes/backup.md. Needs deploy/.
#
#   kubectl apply -k deploy/backup
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../tools
  - schedule.yaml
# `deploy/image/name` sets this.
images:
  - {name: sealblk, newName: "sealblk"}
