# What the nodes may do in every namespace: ask which Secret a PVC's key is in and how a volume may be used, keep the views of volumes, and tell
# events of them. Neither a spec nor a Volume's existence is theirs to change, and they list nothing.
#
# They read no Secrets: the kubelet hands a node the keys of the volumes that its pods use. Hosts that run virtual machines
# beside the cluster read keys themselves. Bind `sealblk-keys` in the namespaces whose disks they serve:
#
#   kubectl -n vms create rolebinding sealblk-keys --clusterrole=sealblk-keys --serviceaccount=sealblk-system:sealblk-node
#
# Keys that the first release has made need no binding: each has a Role for this account.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sealblk-node
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: node
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-node
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: node
rules:
  - apiGroups: [""]
    resources: [persistentvolumeclaims, persistentvolumes]
    verbs: [get]
  - apiGroups: [sealblk.io]
    resources: [volumes]
    verbs: [get]
  - apiGroups: [sealblk.io]
    resources: [volumes/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-node
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: node
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-node
subjects:
  - kind: ServiceAccount
    name: sealblk-node
    namespace: sealblk-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-keys
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: node
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
