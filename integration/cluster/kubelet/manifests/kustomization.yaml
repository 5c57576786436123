# `deploy/` for a cluster that has no images of other people.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../../../deploy
images:
  - {name: sealblk, newName: localhost/sealblk, newTag: test}
  # The test does what these would do.
  - {name: registry.k8s.io/sig-storage/csi-node-driver-registrar, newName: localhost/sleep, newTag: test}
  - {name: registry.k8s.io/sig-storage/csi-provisioner, newName: localhost/sleep, newTag: test}
  - {name: registry.k8s.io/sig-storage/csi-resizer, newName: localhost/sleep, newTag: test}
  - {name: registry.k8s.io/sig-storage/csi-snapshotter, newName: localhost/sleep, newTag: test}
