# Lets the controller clean up once, at its next start: finalizers that the first release left on Secrets, and those of
# PVCs that somebody removed by force while no controller ran.
#
#   kubectl apply -f deploy/clean-up.yaml
#   kubectl -n sealblk-system rollout restart deployment/sealblk-controller
#   kubectl -n sealblk-system rollout status deployment/sealblk-controller
#   kubectl delete -f deploy/clean-up.yaml
#
# Take it away afterwards, as shown: an account that may list Secrets can read them all.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: sealblk-controller-clean-up
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: sealblk-controller-clean-up
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: sealblk-controller-clean-up
subjects:
  - kind: ServiceAccount
    name: sealblk-controller
    namespace: sealblk-system
