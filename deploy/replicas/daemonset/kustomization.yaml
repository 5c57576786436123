# The DaemonSet alone, for kustomizations that change it, as those of deploy/cert-manager do.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - daemonset.yaml
# As in deploy/kustomization.yaml: deploy/image/name sets both.
images:
  - {name: sealblk, newName: "sealblk"}
