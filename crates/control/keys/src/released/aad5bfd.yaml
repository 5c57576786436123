# For tests: what 'sealblk key generate' of this commit wrote.
apiVersion: v1
kind: Secret
metadata:
  name: storageos-volume-key-daf5a97e-dae7-4360-8677-3c6f8afa1c5e
  namespace: "vms"
  labels:
    app.kubernetes.io/component: volume-key
    app.kubernetes.io/managed-by: sealblk
    app.kubernetes.io/name: sealblk
    storageos.com/pvc: "disk-0"
type: Opaque
data:
  key: AbiWNPHoO3ULPdclQGnjFLE4YtS9PeO8qap83MPyNAAujHb2Zvh+H2QYUmBDG6lFbcxCRyp7sY3LRZiPykpFNA==
  iv: EgEXq/QzDFrhci8SSerdeAfl4Iw1wELoum1FgKHvtyI=
  vuk: v3bRkUiYEsv8xj2erZVZRgMl8bB9Sr8QMp8sX9Geklq8liZKbBxDX63R+ykblR8C/6lQfsTMhy31L3aCwUv+C9p16BRcO9VSr25vGISbkx4=
  hmac: 45ocaQOxz2CQST+wjMTidHpPGCN6lJ1VHEBGS0zLkWM=
---
# A new key for the namespace. Never let it replace one that is there already: what is wrapped under that one would be
# unreadable. kubectl create leaves it alone, kubectl apply does not; --namespace-key makes a manifest without this.
apiVersion: v1
kind: Secret
metadata:
  name: storageos-namespace-key
  namespace: "vms"
  labels:
    app.kubernetes.io/component: namespace-key
    app.kubernetes.io/managed-by: sealblk
    app.kubernetes.io/name: sealblk
type: Opaque
data:
  key: CZUZs3dOE1JCY7N+2ouPoCrpVzKwK0trKG+VaZ6nJL8=
