# What commands may do beyond the driver's controller, whose account they use. A backup looks for labelled namespaces. A
# restore fills a temporary PVC in sealblk-system, and then gives the volume to a new PVC.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-tools
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
rules:
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [create, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-tools
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-tools
subjects:
  - kind: ServiceAccount
    name: sealblk-csi
    namespace: sealblk-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sealblk-tools
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
rules:
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sealblk-tools
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: sealblk-tools
subjects:
  - kind: ServiceAccount
    name: sealblk-csi
    namespace: sealblk-system
