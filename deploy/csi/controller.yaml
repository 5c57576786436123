# Makes, enlarges and deletes volumes and snapshots, has lost copies replaced, and moves pods off lost nodes.
# The sidecars watch the cluster and call the driver on the socket in /csi.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sealblk-csi
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi
spec:
  # One pod leads. The sidecars of the other wait until its driver has taken over.
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: csi
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sealblk
        app.kubernetes.io/component: csi
    spec:
      serviceAccountName: sealblk-csi
      enableServiceLinks: false
      priorityClassName: system-cluster-critical
      nodeSelector:
        kubernetes.io/os: linux
      # Kubernetes would leave a pod on a lost node for five minutes.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: sealblk
                    app.kubernetes.io/component: csi
      # All containers share the socket and the certificate.
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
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
          volumeMounts: &certificate
            - {name: tls, mountPath: /tls}
      containers:
        # Renews it, and follows a change of the authority.
        - name: certificate
          image: sealblk:0.10.0
          command: [sealblk]
          args: [tls, request, /tls, --name=sealblk-csi]
          resources:
            requests: {cpu: 1m, memory: 16Mi}
            limits: {memory: 64Mi}
          securityContext: *confined
          volumeMounts: *certificate
        - name: csi
          image: sealblk:0.10.0
          command: [sealblk]
          args:
            - csi
            - --mode=controller
            - --endpoint=unix:///csi/csi.sock
            - --tls-cert=/tls/tls.crt
            - --tls-key=/tls/tls.key
            - --tls-ca=/tls/ca.crt
            - --metrics-listen=0.0.0.0:9475
          ports:
            - {name: metrics, containerPort: 9475}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext: *confined
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --leader-election-lease-duration=12s
            - --leader-election-renew-deadline=8s
            - --leader-election-retry-period=2s
            # A volume names the PVC that it is made for.
            - --extra-create-metadata
            - --timeout=60s
            # Volumes can be made before the first node has the driver.
            - --immediate-topology=false
            # Keeps CSIStorageCapacity objects, which belong to this Deployment.
            - --enable-capacity
            - --capacity-for-immediate-binding
            - --capacity-ownerref-level=2
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          securityContext: *confined
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --leader-election-lease-duration=12s
            - --leader-election-renew-deadline=8s
            - --leader-election-retry-period=2s
            - --timeout=60s
            # Volumes grow while they are in use, so there is no need to watch pods.
            - --handle-volume-inuse-error=false
          securityContext: *confined
          volumeMounts:
            - {name: socket, mountPath: /csi}
        # On a cluster without the definitions of VolumeSnapshots it waits for them, and says so in its log.
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --leader-election-lease-duration=12s
            - --leader-election-renew-deadline=8s
            - --leader-election-retry-period=2s
            - --timeout=60s
          securityContext: *confined
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - name: socket
          emptyDir: {medium: Memory}
        - name: tls
          emptyDir: {medium: Memory}
