# On each node: installs the driver, gets the node's certificate, and tells the kubelet where the driver's socket is.
#
# The driver itself is the service sealblk-csi of the node, because a disk has to outlive every pod but its virtual
# machine's.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: sealblk-csi-node
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi-node
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: csi-node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sealblk
        app.kubernetes.io/component: csi-node
    spec:
      serviceAccountName: sealblk-csi-node
      enableServiceLinks: false
      priorityClassName: system-node-critical
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - {operator: Exists}
      initContainers:
        # Makes the node's directory for certificates, or says why this node cannot run sealblk.
        - name: prepare
          image: sealblk:0.10.0
          command: [sealblk]
          args: [csi, prepare, /node]
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 1m, memory: 16Mi}
            limits: {memory: 64Mi}
          securityContext:
            privileged: true
          volumeMounts:
            - {name: node, mountPath: /node}
        # For the driver and the replica of this node. Both read the files again when they change.
        - name: certificate
          # Goes on beside the others, and also where the driver cannot be installed.
          restartPolicy: Always
          image: sealblk:0.10.0
          command: [sealblk]
          args: [tls, request, /tls, --name=$(NODE_NAME)]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          resources:
            requests: {cpu: 1m, memory: 16Mi}
            limits: {memory: 64Mi}
          # Root, because the folder is.
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: tls, mountPath: /tls}
        # Copies this image's program to the node, has systemd run it, and upgrades it with the image. On a node with the
        # package sealblk, that one's service is used.
        - name: install
          image: sealblk:0.10.0
          command: [sealblk]
          args: [csi, install, /node, --program-dir=/opt/sealblk/bin, --kubelet-dir=/var/lib/kubelet]
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 1m, memory: 16Mi}
            limits: {memory: 128Mi}
          # It gives the node's systemd a service, and is root there anyway.
          securityContext:
            privileged: true
          volumeMounts:
            - {name: node, mountPath: /node}
      containers:
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.sealblk.io/csi.sock
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: driver, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - name: node
          hostPath: {path: /, type: Directory}
        # Without a type, as the container `prepare` has to run first.
        - name: tls
          hostPath: {path: /etc/sealblk/tls, type: ""}
        - name: driver
          hostPath: {path: /var/lib/kubelet/plugins/csi.sealblk.io, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
---
# These pods call the API server. The first release's network-policies.yaml keeps all pods of this namespace from
# calling anything. A pod may do what any of its policies allows.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: sealblk-csi-node
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: csi-node
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: csi-node
  policyTypes: [Egress]
  egress: [{}]
