# The accounts of the backup job and of the pod for commands. Both can read every volume. Neither has any right on pods, or
# can create a Secret, which could be the token of another account.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sealblk-backup
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: backup
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sealblk-tools
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
---
# A backup finds the PVCs of labelled namespaces, and takes snapshots of their volumes.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-backup
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: backup
rules:
  - apiGroups: [""]
    resources: [namespaces, nodes, persistentvolumeclaims]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get]
  - apiGroups: [sealblk.io]
    resources: [volumes]
    verbs: [get, list, patch]
  - apiGroups: [sealblk.io]
    resources: [volumes/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
  # The guest of a VM is frozen for its snapshots.
  - apiGroups: [subresources.kubevirt.io]
    resources: [virtualmachineinstances/freeze, virtualmachineinstances/unfreeze]
    verbs: [update]
  - apiGroups: [subresources.kubevirt.io]
    resources: [virtualmachineinstances/guestosinfo]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-backup
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: backup
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-backup
subjects:
  - {kind: ServiceAccount, name: sealblk-backup, namespace: sealblk-system}
  - {kind: ServiceAccount, name: sealblk-tools, namespace: sealblk-system}
  # The account of a job from the manifests of release 0.8 or earlier.
  - {kind: ServiceAccount, name: sealblk-csi, namespace: sealblk-system}
---
# The node that serves a volume gets the order for a snapshot through this ConfigMap.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sealblk-backup
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: backup
rules:
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [sealblk-notices]
    verbs: [get, patch]
  # A rotation of the wrapping key has to know the targets.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [sealblk-saved-key]
    verbs: [get, patch]
  # Backups expire only for a volume that the driver has destroyed.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [sealblk-destroyed]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sealblk-backup
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: backup
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: sealblk-backup
subjects:
  - {kind: ServiceAccount, name: sealblk-backup, namespace: sealblk-system}
  - {kind: ServiceAccount, name: sealblk-tools, namespace: sealblk-system}
---
# To keep both from the Secrets of other namespaces, bind this role by namespace: see docs/kubernetes/security.md.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-tools-keys
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-keys
subjects:
  - {kind: ServiceAccount, name: sealblk-backup, namespace: sealblk-system}
  - {kind: ServiceAccount, name: sealblk-tools, namespace: sealblk-system}
---
# The certificate with which both reach the replicas.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-tools-certificates
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-certificates
subjects:
  - {kind: ServiceAccount, name: sealblk-backup, namespace: sealblk-system}
  - {kind: ServiceAccount, name: sealblk-tools, namespace: sealblk-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sealblk-tools-certificates
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: sealblk-certificates
subjects:
  - {kind: ServiceAccount, name: sealblk-backup, namespace: sealblk-system}
  - {kind: ServiceAccount, name: sealblk-tools, namespace: sealblk-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sealblk-tools-certificates
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: sealblk-certificates
subjects:
  - {kind: ServiceAccount, name: sealblk-backup, namespace: sealblk-system}
  - {kind: ServiceAccount, name: sealblk-tools, namespace: sealblk-system}
---
# What commands may do beyond a backup.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-tools
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
rules:
  - apiGroups: [sealblk.io]
    resources: [volumes]
    verbs: [create, delete]
  # A restore fills a temporary PVC in sealblk-system, and then gives the volume to a new PVC. The status lists the PersistentVolumes.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [create, patch]
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [list, patch]
  # A recovery makes the namespaces of its PVCs.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [create]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses]
    verbs: [get]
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
  - {kind: ServiceAccount, name: sealblk-tools, namespace: sealblk-system}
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
  # A restore says what its temporary PVC waits for.
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
  # A volume's key is deleted with the volume, and `sealblk key save` stores the wrapping key.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [patch, delete]
  # For `sealblk status`.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [sealblk-waiting]
    verbs: [get]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [sealblk-accepted]
    verbs: [get, patch]
  # For `sealblk volume delete`.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [sealblk-destroyed]
    verbs: [get, patch]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [sealblk-csi]
    verbs: [get]
  - apiGroups: [apps]
    resources: [deployments]
    resourceNames: [sealblk-controller, sealblk-csi]
    verbs: [get]
  - apiGroups: [batch]
    resources: [cronjobs]
    resourceNames: [sealblk-backup]
    verbs: [get]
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
  - {kind: ServiceAccount, name: sealblk-tools, namespace: sealblk-system}
