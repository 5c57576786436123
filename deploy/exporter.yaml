# `sealblk metrics` on each node: see docs/kubernetes/monitoring.md.
#
# The container `collector` is root, as the sockets of the disks are. It opens no port, and reads no requests. The container
# `exporter` answers Prometheus, and sees nothing of the node.
#
# Only storage nodes have /var/lib/sealblk, and no pod may make it elsewhere: an empty directory would hide that a drive
# is not mounted. So these nodes have a DaemonSet of their own.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: sealblk-storage-exporter
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: exporter
spec:
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: exporter
      app.kubernetes.io/instance: sealblk-storage-exporter
  template:
    metadata:
      labels: *labels
    spec:
      serviceAccountName: sealblk-replica
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: node-restriction.kubernetes.io/sealblk-replica, operator: In, values: ["true"]}
              - matchExpressions:
                  - {key: node-restriction.kubernetes.io/sealblk-copies, operator: In, values: ["true"]}
      tolerations:
        - {operator: Exists}
      containers:
        - name: exporter
          image: sealblk:0.10.0
          command: [sealblk]
          args: [metrics, --listen=0.0.0.0:9475, --from-socket=/relay/metrics]
          ports:
            - {name: metrics, containerPort: 9475}
          resources:
            requests: {cpu: 1m, memory: 8Mi}
            limits: {memory: 256Mi}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - {name: relay, mountPath: /relay, readOnly: true}
        - name: collector
          image: sealblk:0.10.0
          command: [sealblk]
          args: [metrics, --to-socket=/relay/metrics]
          resources:
            requests: {cpu: 4m, memory: 24Mi}
            limits: {memory: 256Mi}
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - {name: relay, mountPath: /relay}
            - {name: disks, mountPath: /run/sealblk, readOnly: true, mountPropagation: HostToContainer}
            - {name: copies, mountPath: /var/lib/sealblk, readOnly: true, mountPropagation: HostToContainer}
      volumes:
        - name: relay
          emptyDir: {medium: Memory}
        - name: disks
          hostPath: {path: /run/sealblk, type: DirectoryOrCreate}
        - name: copies
          hostPath: {path: /var/lib/sealblk, type: Directory}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: sealblk-exporter
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: exporter
spec:
  selector:
    matchLabels: &labels
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: exporter
      app.kubernetes.io/instance: sealblk-exporter
  template:
    metadata:
      labels: *labels
    spec:
      serviceAccountName: sealblk-replica
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector:
        kubernetes.io/os: linux
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: node-restriction.kubernetes.io/sealblk-replica, operator: NotIn, values: ["true"]}
                  - {key: node-restriction.kubernetes.io/sealblk-copies, operator: NotIn, values: ["true"]}
      tolerations:
        - {operator: Exists}
      containers:
        - name: exporter
          image: sealblk:0.10.0
          command: [sealblk]
          args: [metrics, --listen=0.0.0.0:9475, --from-socket=/relay/metrics]
          ports:
            - {name: metrics, containerPort: 9475}
          resources:
            requests: {cpu: 1m, memory: 8Mi}
            limits: {memory: 256Mi}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - {name: relay, mountPath: /relay, readOnly: true}
        - name: collector
          image: sealblk:0.10.0
          command: [sealblk]
          args: [metrics, --to-socket=/relay/metrics]
          resources:
            requests: {cpu: 4m, memory: 24Mi}
            limits: {memory: 256Mi}
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - {name: relay, mountPath: /relay}
            - {name: disks, mountPath: /run/sealblk, readOnly: true, mountPropagation: HostToContainer}
      volumes:
        - name: relay
          emptyDir: {medium: Memory}
        - name: disks
          hostPath: {path: /run/sealblk, type: DirectoryOrCreate}
