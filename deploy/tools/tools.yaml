# The pod's own process only renews the certificate with which commands reach the replicas. Whoever may run a command
# in this pod can read every volume.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sealblk-tools
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
spec:
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: tools
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sealblk
        app.kubernetes.io/component: tools
    spec:
      serviceAccountName: sealblk-tools
      enableServiceLinks: false
      nodeSelector:
        kubernetes.io/os: linux
      # Kubernetes would leave a pod on a lost node for five minutes.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: first-certificate
          image: sealblk:0.10.0
          command: [sealblk]
          args: [tls, request, /tls, --name=sealblk-csi, --once]
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: tls, mountPath: /tls}
      containers:
        - name: sealblk
          image: sealblk:0.10.0
          command: [sealblk]
          args: [tls, request, /tls, --name=sealblk-csi]
          # The credentials for the target of backups.
          envFrom:
            - secretRef: {name: sealblk-backup, optional: true}
          # There is no limit, because the memory of a backup or a restore grows with the size of the volume.
          resources:
            requests: {cpu: 1m, memory: 16Mi}
          securityContext: *confined
          volumeMounts:
            - {name: tls, mountPath: /tls}
            - {name: defaults, mountPath: /etc/sealblk}
            - {name: sockets, mountPath: /tmp}
            - {name: lists, mountPath: /var/tmp}
      volumes:
        - name: tls
          emptyDir: {medium: Memory}
        - name: defaults
          configMap: {name: sealblk-tools}
        - name: sockets
          emptyDir: {medium: Memory}
        - name: lists
          emptyDir: {}
---
# The defaults of all commands in the pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: sealblk-tools
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: tools
data:
  defaults.yaml: |
    tls-cert: /tls/tls.crt
    tls-key: /tls/tls.key
    tls-ca: /tls/ca.crt
