# Where pods of these priorities are let in only by a quota, as GKE has it outside of kube-system:
# kubectl apply -f deploy/priority-quotas.yaml
apiVersion: v1
kind: ResourceQuota
metadata:
  name: sealblk-critical
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
spec:
  hard: {pods: "10000"}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-cluster-critical]}
---
apiVersion: v1
kind: ResourceQuota
metadata:
  name: sealblk-critical
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
spec:
  hard: {pods: "10000"}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical]}
