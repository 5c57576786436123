# Lets only the pods of the namespace `monitoring` read the metrics, where the cluster's network enforces such policies. Not
# applied by `kubectl apply -k`, because your Prometheus may be in another namespace: see docs/kubernetes/security.md.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: sealblk-metrics
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: exporter
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: exporter
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchExpressions:
              - {key: kubernetes.io/metadata.name, operator: In, values: [monitoring]}
      ports:
        - {protocol: TCP, port: metrics}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: sealblk-metrics
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: csi
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchExpressions:
              - {key: kubernetes.io/metadata.name, operator: In, values: [monitoring]}
      ports:
        - {protocol: TCP, port: metrics}
