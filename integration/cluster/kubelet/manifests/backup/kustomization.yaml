# `deploy/backup` with the image of the test.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../../../../deploy/backup
images:
  - {name: sealblk, newName: localhost/sealblk, newTag: test}
