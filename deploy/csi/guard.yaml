# The driver's controller makes one such pod on each storage node, and a disruption budget for it. The pod does nothing.
# `kubectl drain` has to evict it, and so waits while a volume cannot spare the node's copy: see docs/kubernetes/nodes.md.
apiVersion: v1
kind: PodTemplate
metadata:
  name: sealblk-guard
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: guard
template:
  metadata:
    labels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: guard
  spec:
    serviceAccountName: sealblk-guard
    automountServiceAccountToken: false
    enableServiceLinks: false
    priorityClassName: system-cluster-critical
    terminationGracePeriodSeconds: 5
    # The pod names its node, so it needs no toleration for NoSchedule. With one, Karpenter would not wait for the pod.
    tolerations:
      - {operator: Exists, effect: NoExecute}
    securityContext:
      runAsNonRoot: true
      runAsUser: 65532
      runAsGroup: 65532
      seccompProfile:
        type: RuntimeDefault
    containers:
      - name: guard
        image: sealblk:0.10.0
        command: [sealblk]
        args: [csi, guard]
        resources:
          requests: {cpu: 1m, memory: 8Mi}
          limits: {memory: 32Mi}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: [ALL]
---
# This account may do nothing.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: sealblk-guard
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: guard
automountServiceAccountToken: false
