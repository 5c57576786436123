# What the driver's controller and its sidecars may do. They get the keys of new volumes from Secrets whose names the
# PVCs say, so they may read every Secret: guard this account like that of `sealblk controller`, in whose namespace it is.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sealblk-csi
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-csi
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi
rules:
  - apiGroups: [sealblk.io]
    resources: [volumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [sealblk.io]
    resources: [volumes/status]
    verbs: [patch]
  # A label keeps the replica on a node until its copies have moved.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch, patch]
  # To move pods off a lost node.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, delete]
  # The pod of a VM does not name the hotplugged disks.
  - apiGroups: [kubevirt.io]
    resources: [virtualmachineinstances]
    verbs: [get]
  - apiGroups: [""]
    resources: [events]
    verbs: [create, get, list, watch, update, patch]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  # A label of its namespace says whether a PVC should have a backup.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [list, watch]
  # The driver reads them for the PVCs of each volume, and makes them again in a recovery.
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, update, delete]
  # For the sidecars alone, from here on.
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattachments, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [get, list, watch]
  # The provisioner keeps a snapshot by a finalizer while it is restored.
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [get, list, watch, update]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-csi
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-csi
subjects:
  - kind: ServiceAccount
    name: sealblk-csi
    namespace: sealblk-system
---
# To keep the driver from the Secrets of other namespaces, bind this role by namespace: see docs/kubernetes/security.md.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-csi-keys
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-keys
subjects:
  - {kind: ServiceAccount, name: sealblk-csi, namespace: sealblk-system}
---
# The driver keeps the key of each volume in a Secret here. By leases, controllers and their sidecars agree on who works. The
# provisioner keeps objects that say how large a new volume can be, and looks up the Deployment that they belong to.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sealblk-csi
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, create, patch, delete]
  # By which it tells the nodes of changes, remembers destroyed volumes, and records the pods that wait on lost nodes.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [sealblk-notices, sealblk-destroyed, sealblk-waiting]
    verbs: [get, patch]
  # Which wrapping key a person has saved.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [sealblk-saved-key]
    verbs: [get, list, watch]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, patch, delete]
  - apiGroups: [storage.k8s.io]
    resources: [csistoragecapacities]
    verbs: [get, list, watch, create, update, patch, delete]
  # The guards of guard.yaml.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch, create, delete]
  - apiGroups: [""]
    resources: [podtemplates]
    resourceNames: [sealblk-guard]
    verbs: [get]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [list, watch, create, delete]
  - apiGroups: [apps]
    resources: [replicasets]
    verbs: [get]
  # `sealblk status` and the conditions of volumes say whether the nightly backups succeed.
  - apiGroups: [batch]
    resources: [cronjobs]
    resourceNames: [sealblk-backup]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sealblk-csi
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: sealblk-csi
subjects:
  - kind: ServiceAccount
    name: sealblk-csi
    namespace: sealblk-system
---
# The driver's service on a node uses the kubelet's credentials, which renew themselves.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-csi-nodes
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-node
subjects:
  - kind: Group
    name: system:nodes
    apiGroup: rbac.authorization.k8s.io
---
# There it hears of new limits and sizes, of snapshots to take, of copies to repair, and of the addresses of other nodes.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sealblk-notices
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [sealblk-notices]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sealblk-notices
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: sealblk-notices
subjects:
  - kind: Group
    name: system:nodes
    apiGroup: rbac.authorization.k8s.io
  - kind: ServiceAccount
    name: sealblk-node
    namespace: sealblk-system
---
# The pods that ask for the nodes' certificates. The controller signs one for the pod's own node and no other, so this
# account is worth as much as the node that its pod runs on.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sealblk-csi-node
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi-node
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-certificates
  labels:
    app.kubernetes.io/name: sealblk
rules:
  - apiGroups: [certificates.k8s.io]
    resources: [certificatesigningrequests]
    verbs: [create, get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-certificates
  labels:
    app.kubernetes.io/name: sealblk
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-certificates
subjects:
  - kind: ServiceAccount
    name: sealblk-csi-node
    namespace: sealblk-replicas
  - kind: ServiceAccount
    name: sealblk-csi
    namespace: sealblk-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sealblk-certificates
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [sealblk-authorities]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sealblk-certificates
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: sealblk-certificates
subjects:
  - kind: ServiceAccount
    name: sealblk-csi-node
    namespace: sealblk-replicas
  - kind: ServiceAccount
    name: sealblk-csi
    namespace: sealblk-system
---
# Nodes with certificates of the first release have their authority here.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sealblk-certificates
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [sealblk-authorities]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sealblk-certificates
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: sealblk-certificates
subjects:
  - kind: ServiceAccount
    name: sealblk-csi-node
    namespace: sealblk-replicas
  - kind: ServiceAccount
    name: sealblk-csi
    namespace: sealblk-system
