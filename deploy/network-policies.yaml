# Who reaches the controller and the replicas, where the cluster's network enforces such policies. Not applied by
# `kubectl apply -k`, because two addresses have to be filled in:
#
#   192.0.2.0/24      those from which the API servers call webhooks: the control plane's nodes
#   198.51.100.0/24   those of the nodes that keep copies or serve volumes
#
#   sed 's|192.0.2.0/24|10.0.0.0/28|; s|198.51.100.0/24|10.0.1.0/24|' deploy/network-policies.yaml | kubectl apply -f -
#
# As they stand nobody reaches the controller, so that no PVC is made that asks for encryption.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: sealblk-controller
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: controller
  policyTypes: [Ingress]
  # Nothing else has to reach it. Probes come from the pod's own node, which every network lets through.
  ingress:
    - from:
        - ipBlock: {cidr: 192.0.2.0/24}
      ports:
        - {protocol: TCP, port: https}
---
# Holds for pods with a network of their own only. The replicas of deploy/replicas have the node's, to which most
# networks apply no NetworkPolicy: there the certificates are the guard, and the node's firewall keeps strangers from
# the port, see docs/kubernetes/security.md. This is for replicas that are given a hostPort in place of the node's network.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: sealblk-replica
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: replica
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: replica
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - ipBlock: {cidr: 198.51.100.0/24}
      ports:
        - {protocol: TCP, port: 7420}
  # A replica calls nobody.
  egress: []
