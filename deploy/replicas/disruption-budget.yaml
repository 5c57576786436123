# From Kubernetes 1.21 on: kubectl apply -f deploy/replicas/disruption-budget.yaml
#
# `kubectl drain` does not evict the pods of a DaemonSet, so this does not hold a drain up: docs/kubernetes/nodes.md says how a
# node is taken out. It holds up who does evict them, such as a descheduler or an autoscaler. The number has to be
# given, one less than there are storage nodes: Kubernetes cannot count how many pods a DaemonSet should have.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: sealblk-replica
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: replica
spec:
  minAvailable: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: replica
