apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: sealblk-replica
  namespace: sealblk-replicas
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: replica
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: replica
  # One node after the other, and the next when every copy in use on the last has been in sync for half a minute: so
  # long a writer may take to come back, and to say what the copy lacks.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  minReadySeconds: 30
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sealblk
        app.kubernetes.io/component: replica
    spec:
      serviceAccountName: sealblk-replica
      automountServiceAccountToken: false
      enableServiceLinks: false
      priorityClassName: system-node-critical
      nodeSelector:
        kubernetes.io/os: linux
      # Labels of a kind that a node cannot give itself. The first is an administrator's. The CSI driver keeps the second
      # on a node until its copies have moved.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: node-restriction.kubernetes.io/sealblk-replica, operator: In, values: ["true"]}
              - matchExpressions:
                  - {key: node-restriction.kubernetes.io/sealblk-copies, operator: In, values: ["true"]}
      # The copies are where the disk is, whatever becomes of the node.
      tolerations:
        - {operator: Exists, effect: NoSchedule}
        - {operator: Exists, effect: NoExecute}
      # Members have fixed addresses, and what is between them is the data path: the node's own network.
      hostNetwork: true
      dnsPolicy: Default
      # To end a `serve` on this node that has been replaced: see docs/failures/cluster.md.
      hostPID: true
      # More than what a replica gives itself to wait for pods at a shutdown, to finish what is in flight and to sync.
      terminationGracePeriodSeconds: 120
      containers:
        - name: replica
          image: sealblk:0.10.0
          command: [sealblk]
          args:
            - replica
            - --root=/var/lib/sealblk
            - --listen=$(NODE_ADDRESS):7420
            - --node=$(NODE_NAME)
            - --tls-cert=/tls/tls.crt
            - --tls-key=/tls/tls.key
            - --tls-ca=/authorities/ca.crt
          env:
            # Members are called as their nodes are. It does not start with the certificate of another.
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # In a cluster of IPv6 alone write [$(NODE_ADDRESS)]:7420 above.
            - name: NODE_ADDRESS
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            - {name: STATE_DIRECTORY, value: /var/lib/sealblk-replica}
          ports:
            - {name: replica, containerPort: 7420}
          # By the socket in the folder of the copies. A probe of the port would say only that the kernel listens, and
          # each would be one more stranger in the log. With --json or --ready, the command reads no drive.
          livenessProbe:
            exec: {command: [sealblk, replica, status, /var/lib/sealblk, --json]}
            initialDelaySeconds: 10
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            exec: {command: [sealblk, replica, status, /var/lib/sealblk, --ready]}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 1
          # What connections share is bounded at 1 GiB; the rest is theirs each, and the page cache's.
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 2Gi}
          # Root, because the folder of the copies is, and the processes beside it that serve from it; with no
          # capability. RuntimeDefault forbids io_uring in most runtimes: then I/O is done by threads.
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
            # The pod has to see the drives that are mounted and unmounted below _drives while it runs.
            - {name: copies, mountPath: /var/lib/sealblk, mountPropagation: HostToContainer}
            - {name: state, mountPath: /var/lib/sealblk-replica}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: trusted, mountPath: /authorities, readOnly: true}
            - {name: certificate, mountPath: /ready/tls.crt, readOnly: true}
            - {name: authority, mountPath: /ready/ca.crt, readOnly: true}
      volumes:
        # Not made if it is missing: an empty folder in its place would hide that a disk is not mounted.
        - name: copies
          hostPath: {path: /var/lib/sealblk, type: Directory}
        # For the note by which the replica notices a start without the drive of the copies.
        - name: state
          hostPath: {path: /var/lib/sealblk-replica, type: DirectoryOrCreate}
        # tls.crt and tls.key of this node, from csi/node.yaml or by hand. The folder and not its files, because a
        # mounted file never changes.
        - name: tls
          hostPath: {path: /etc/sealblk/tls, type: Directory}
        # ca.crt, in the same folder. With deploy/cert-manager, only the certificate is elsewhere.
        - name: trusted
          hostPath: {path: /etc/sealblk/tls, type: Directory}
        # Nothing reads these two. Because of their type, the pod waits until the node has both files.
        - name: certificate
          hostPath: {path: /etc/sealblk/tls/tls.crt, type: File}
        - name: authority
          hostPath: {path: /etc/sealblk/tls/ca.crt, type: File}
