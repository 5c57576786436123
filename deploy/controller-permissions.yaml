# What the controller may do. Why it is this and not less, and what it means if the controller is taken
# over: docs/decisions/0008-what-the-controller-may-do.md.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sealblk-controller
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-controller
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
rules:
  # Which PVCs there are, which of them a virtual machine has, and to tell on each whether it has its key.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  # Which key the volume of a PVC has, and with which one it can be deleted.
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, patch]
  # To note there which PVC has the volume, and to tell on the PVC how many copies are in sync.
  - apiGroups: [sealblk.io]
    resources: [volumes]
    verbs: [get, list, watch, patch]
  # Whether a key was deleted, or its whole namespace.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get]
  # Whether a machine of KubeVirt that is to migrate has its disks as files.
  - apiGroups: [kubevirt.io]
    resources: [virtualmachineinstances]
    verbs: [get]
  - apiGroups: [plugin.kubevirt.io]
    resources: [plugins]
    verbs: [list]
  # Which classes ask for encryption, and which is the default.
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses]
    verbs: [get, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-controller
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-controller
subjects:
  - kind: ServiceAccount
    name: sealblk-controller
    namespace: sealblk-system
---
# What it may do with keys. To keep it to some namespaces, bind this one there, and not by the ClusterRoleBinding.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-controller-keys
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
rules:
  # No list and no watch: it finds a key only by a name that it knows. It deletes the key of a PVC whose volume has got another
  # PVC.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create, get, patch, delete]
  # The annotations that name a PVC's key, and the finalizer by which the key outlives the PVC's last pod.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-controller-keys
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-controller-keys
subjects:
  - kind: ServiceAccount
    name: sealblk-controller
    namespace: sealblk-system
---
# To have API servers refuse the deletion of the definition of volumes while there are any.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-controller-guard
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
rules:
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingadmissionpolicies, validatingadmissionpolicybindings]
    verbs: [create]
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingadmissionpolicies, validatingadmissionpolicybindings]
    resourceNames: [sealblk-volumes]
    verbs: [get, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-controller-guard
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-controller-guard
subjects:
  - kind: ServiceAccount
    name: sealblk-controller
    namespace: sealblk-system
---
# To have API servers trust its certificate. Not needed where somebody else makes that.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-controller-webhooks
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
rules:
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingwebhookconfigurations, mutatingwebhookconfigurations]
    resourceNames: [sealblk]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-controller-webhooks
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-controller-webhooks
subjects:
  - kind: ServiceAccount
    name: sealblk-controller
    namespace: sealblk-system
---
# To keep that certificate and the keys of volumes, also where keys are bound in some namespaces only.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: sealblk-controller
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create, get, patch, delete]
  # For the webhook that holds the eviction of a guard.
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: sealblk-controller
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: sealblk-controller
subjects:
  - kind: ServiceAccount
    name: sealblk-controller
    namespace: sealblk-system
