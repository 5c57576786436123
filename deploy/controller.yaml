apiVersion: apps/v1
kind: Deployment
metadata:
  name: sealblk-controller
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
spec:
  # While none of them serves, no PVC is created that asks for encryption by its label, and PVCs are not deleted.
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: sealblk
      app.kubernetes.io/component: controller
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sealblk
        app.kubernetes.io/component: controller
    spec:
      serviceAccountName: sealblk-controller
      priorityClassName: system-cluster-critical
      # More than --drain and the longest review together.
      terminationGracePeriodSeconds: 30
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
                    app.kubernetes.io/component: controller
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: controller
          image: sealblk:0.10.0
          command: [sealblk]
          args:
            - controller
            - --listen=[::]:8443
            - --tls-secret=sealblk-system/sealblk-controller-tls
            - --service-name=sealblk-controller.sealblk-system.svc
            - --webhook-configuration=sealblk
            - --node-authority=sealblk-system/sealblk-authority
            - --node-account=sealblk-replicas/sealblk-csi-node
            - --service-account=sealblk-system/sealblk-csi
            - --tool-accounts=sealblk-system/sealblk-tools,sealblk-system/sealblk-backup
          ports:
            - name: https
              containerPort: 8443
          livenessProbe:
            httpGet: {path: /healthz, port: https, scheme: HTTPS}
            # It has a certificate a moment after it has reached the API server.
            initialDelaySeconds: 30
            # On an overloaded node a start anew would only add to the load.
            timeoutSeconds: 10
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 5
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
---
apiVersion: v1
kind: Service
metadata:
  name: sealblk-controller
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
spec:
  selector:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
  ports:
    - name: https
      port: 443
      targetPort: https
