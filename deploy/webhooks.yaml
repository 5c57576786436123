# What API servers ask the controller about. The controller writes clientConfig.caBundle.
#
# About new PVCs it only says yes or no. PVCs get their keys afterwards, whether the controller was asked or not.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: sealblk
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
webhooks:
  # PVCs with the label: without an answer none is created. Otherwise one whose class sealblk does not encrypt would get
  # a volume in the clear.
  - name: labelled.encryption.sealblk.io
    objectSelector:
      matchExpressions:
        - {key: storageos.com/encryption, operator: Exists}
    failurePolicy: Fail
    clientConfig: &service
      service:
        name: sealblk-controller
        namespace: sealblk-system
        path: /validate
        port: 443
    rules: &new-claims
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [persistentvolumeclaims]
        scope: Namespaced
    admissionReviewVersions: [v1]
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 10
  # All other PVCs, whose storage class may ask for encryption. Without an answer they are created.
  - name: class.encryption.sealblk.io
    objectSelector:
      matchExpressions:
        - {key: storageos.com/encryption, operator: DoesNotExist}
    failurePolicy: Ignore
    clientConfig: *service
    rules: *new-claims
    admissionReviewVersions: [v1]
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 10
  # Kubernetes lets a pending pod be evicted in spite of its disruption budget. Without an answer, the budget alone decides.
  - name: evictions.sealblk.io
    clientConfig:
      service:
        name: sealblk-controller
        namespace: sealblk-system
        path: /evictions
        port: 443
    rules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [pods/eviction]
        scope: Namespaced
    matchConditions:
      - name: pod-is-a-guard
        expression: request.namespace == "sealblk-system" && request.name.startsWith("sealblk-guard-")
    failurePolicy: Ignore
    admissionReviewVersions: [v1]
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 10
  # A machine of KubeVirt that runs on the file disk.img would fail on the target of a live migration.
  - name: migrations.sealblk.io
    clientConfig:
      service:
        name: sealblk-controller
        namespace: sealblk-system
        path: /migrations
        port: 443
    rules:
      - apiGroups: [kubevirt.io]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [virtualmachineinstancemigrations]
        scope: Namespaced
    failurePolicy: Ignore
    admissionReviewVersions: [v1]
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 10
  # A namespace key is replaced only by a rotation. These conditions decide, and the controller only words the refusal.
  - name: namespace-keys.sealblk.io
    clientConfig:
      service:
        name: sealblk-controller
        namespace: sealblk-system
        path: /namespace-keys
        port: 443
    rules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [secrets]
        scope: Namespaced
    matchConditions:
      # 32 bytes take 44 characters. A key of another length opens nothing.
      - name: secret-has-a-namespace-key
        expression: request.name == "storageos-namespace-key" && size(oldObject.?data.?key.orValue("")) == 44
      - name: a-key-is-dropped
        expression: >-
          object.?data.?key.orValue("") != oldObject.?data.?key.orValue("")
          || has(oldObject.data.next) && object.?data.?next.orValue("") != oldObject.data.next
          || has(oldObject.data.old) && object.?data.?old.orValue("") == ""
      - name: no-rotation-ends
        expression: object.?data.?key.orValue("") != oldObject.?data.?next.orValue("none")
      - name: no-person-insists
        expression: >-
          object.metadata.?annotations[?"sealblk.io/replace-key"].orValue("")
          in ["", oldObject.metadata.?annotations[?"sealblk.io/replace-key"].orValue("")]
    failurePolicy: Fail
    admissionReviewVersions: [v1]
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 10
  # The controller needs its rights on keys until the PVCs of a deleted namespace are gone.
  - name: key-bindings.sealblk.io
    clientConfig:
      service:
        name: sealblk-controller
        namespace: sealblk-system
        path: /key-bindings
        port: 443
    rules:
      - apiGroups: [rbac.authorization.k8s.io]
        apiVersions: [v1]
        operations: [DELETE]
        resources: [rolebindings]
        scope: Namespaced
    matchConditions:
      - name: binding-is-for-the-keys-of-a-tenant
        expression: oldObject.roleRef.name == "sealblk-controller-keys" && request.namespace != "sealblk-system"
      # Kubernetes empties a namespace by requests for whole collections, which have no name. Helm and kubectl name the binding.
      - name: namespace-is-being-emptied
        expression: request.?name.orValue("") == ""
    failurePolicy: Fail
    admissionReviewVersions: [v1]
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 10
---
# These change an object a little, and refuse none. Without an answer the API server goes on, but for new volumes of sealblk:
# the provisioner tries again.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: sealblk
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: controller
webhooks:
  # Kubernetes tells the provisioner to make a PVC's volume. That waits until the PVC has its key.
  - name: provisioning.sealblk.io
    clientConfig:
      service:
        name: sealblk-controller
        namespace: sealblk-system
        path: /provisioning
        port: 443
    rules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [persistentvolumeclaims]
        scope: Namespaced
    matchConditions:
      - name: volume-is-ordered
        expression: >-
          has(object.metadata.annotations) && "volume.kubernetes.io/storage-provisioner" in object.metadata.annotations
      - name: key-is-not-its-own
        expression: >-
          object.metadata.?annotations[?"storageos.com/encryption-secret-name"].orValue("")
          != "storageos-volume-key-" + object.metadata.uid
      - name: volume-was-not-ordered
        expression: >-
          !has(oldObject.metadata.annotations)
          || !("volume.kubernetes.io/storage-provisioner" in oldObject.metadata.annotations)
          || has(object.metadata.resourceVersion) && object.metadata.resourceVersion != oldObject.metadata.resourceVersion
    failurePolicy: Ignore
    admissionReviewVersions: [v1]
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 3
  # A new volume names the Secret in which the driver has stored its key, and not that of the PVC for which it was made.
  - name: volumes.sealblk.io
    clientConfig:
      service:
        name: sealblk-controller
        namespace: sealblk-system
        path: /volumes
        port: 443
    rules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE]
        resources: [persistentvolumes]
        scope: Cluster
    matchConditions:
      # Those from a backup name it already.
      - name: volume-has-another-key
        expression: >-
          has(object.spec.csi) && has(object.spec.csi.volumeAttributes)
          && "sealblk.io/key-secret" in object.spec.csi.volumeAttributes
          && object.spec.csi.volumeAttributes["sealblk.io/key-secret"]
          != object.spec.csi.?nodeStageSecretRef.?namespace.orValue("") + "/"
          + object.spec.csi.?nodeStageSecretRef.?name.orValue("")
    failurePolicy: Fail
    admissionReviewVersions: [v1]
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 10
  # KubeVirt's plugin (deploy/kubevirt) learns which disks of a virtual machine are sealblk's. Without an answer, the machine
  # starts with the file disk.img of its volumes.
  - name: machines.sealblk.io
    clientConfig:
      service:
        name: sealblk-controller
        namespace: sealblk-system
        path: /machines
        port: 443
    rules:
      - apiGroups: [kubevirt.io]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [virtualmachineinstances]
        scope: Namespaced
    matchConditions:
      # Once for each machine: when its pod was made. That needs the PVCs, which may not exist when the machine is created.
      - name: machine-gets-its-pod
        expression: object.?status.phase.orValue("") == "Scheduling" && oldObject.?status.phase.orValue("") != "Scheduling"
      - name: machine-has-claims
        expression: object.spec.?volumes.orValue([]).exists(v, has(v.persistentVolumeClaim) || has(v.dataVolume))
    failurePolicy: Ignore
    admissionReviewVersions: [v1]
    matchPolicy: Equivalent
    sideEffects: None
    timeoutSeconds: 3
