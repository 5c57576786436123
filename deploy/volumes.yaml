# Volumes with copies on several nodes. Whoever makes one says in its spec what it is to be; the process that
# serves it keeps in its status which copies have every acknowledged write. Nobody else may write that: a
# status put back from a backup would call copies in sync that are not.
#
# From Kubernetes 1.25 on add volume-rules.yaml, which lets the server itself refuse what must not change.
#
# Processes of other versions go on writing after this is applied. So a field that is added later is never required, and
# the API server keeps unknown fields of a view (x-kubernetes-preserve-unknown-fields, for each object in it).
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: volumes.sealblk.io
  labels:
    app.kubernetes.io/name: sealblk
  annotations:
    # `helm uninstall` leaves it: without it there are no volumes.
    helm.sh/resource-policy: keep
spec:
  group: sealblk.io
  scope: Namespaced
  names:
    kind: Volume
    listKind: VolumeList
    plural: volumes
    singular: volume
    shortNames: [sealvol]
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Size, type: string, jsonPath: .spec.size}
        - {name: In-Sync, type: string, jsonPath: .status.inSync, description: Copies that answer and have every acknowledged write}
        - {name: Writer, type: string, jsonPath: .status.view.writer.node}
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        # In the volume's own namespace, or in this one.
        - {name: Claim, type: string, jsonPath: ".spec['key', 'claim']['claimName', 'name']"}
        - {name: Namespace, type: string, jsonPath: .spec.claim.namespace}
        - {name: Origin, type: string, jsonPath: .status.observed.origin, description: Copies of a clone's origin if some lack}
        - {name: Upkeep, type: string, jsonPath: .status.observed.upkeep}
        - {name: Kind, type: string, jsonPath: .spec.kind, priority: 1}
        - {name: Nodes, type: string, jsonPath: .status.nodes, priority: 1}
        - {name: Drive-Class, type: string, jsonPath: .status.view.upkeep.class, priority: 1}
        - {name: Spread, type: string, jsonPath: '.status.conditions[?(@.type=="Spread")].status', priority: 1}
        - {name: View, type: integer, jsonPath: .status.view.number, priority: 1}
        - {name: Mode, type: string, jsonPath: .status.view.failureMode, priority: 1}
        - {name: Only-Snapshots, type: boolean, jsonPath: .spec.keptForSnapshots, priority: 1}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          type: object
          required: [spec]
          properties:
            spec:
              description: What the volume is to be.
              type: object
              required: [size, members]
              properties:
                size:
                  description: Size of the disk in bytes, or with Ki, Mi, Gi or Ti.
                  x-kubernetes-int-or-string: true
                  anyOf:
                    - {type: integer}
                    - {type: string}
                  minimum: 1
                  # No number that matches has more than 64 bits.
                  pattern: ^[1-9]([0-9]{0,18}|[0-9]{0,15}Ki|[0-9]{0,12}Mi|[0-9]{0,9}Gi|[0-9]{0,6}Ti)$
                kind:
                  description: >-
                    What pods get: a folder with the disk of a virtual machine (disk, or if this is missing), a block
                    device, or a file system. Written by the CSI driver when it makes the volume.
                  type: string
                  enum: [disk, block, ext4, xfs]
                sectorSize:
                  description: Bytes of a sector, which is also the unit of encryption.
                  type: integer
                  enum: [512, 4096]
                  default: 512
                encrypted:
                  description: Whether sectors are sealed with the volume's key before they leave the writer.
                  type: boolean
                  default: true
                key:
                  description: Where the volume's key is, in its own namespace.
                  type: object
                  minProperties: 1
                  maxProperties: 1
                  properties:
                    secretName:
                      description: A Secret in StorageOS's format.
                      type: string
                      minLength: 1
                      maxLength: 253
                    claimName:
                      description: A PersistentVolumeClaim whose annotations name the Secret.
                      type: string
                      minLength: 1
                      maxLength: 253
                claim:
                  description: >-
                    The claim that has a volume of the CSI driver, or the last one that had it. Written by `sealblk controller`.
                  type: object
                  required: [namespace, name]
                  properties:
                    namespace: {type: string, maxLength: 63}
                    name: {type: string, maxLength: 253}
                    uid:
                      description: The claim's, as a later one can have its name.
                      type: string
                      maxLength: 36
                    secretName:
                      description: The claim's Secret, which has the volume's key, too.
                      type: string
                      maxLength: 253
                    namespaceUid:
                      description: The namespace's, as a later one can have its name. Missing once that Secret is gone.
                      type: string
                      maxLength: 36
                hasOwnKey:
                  description: The key was made for this volume alone, so each of its claims gets a Secret with it.
                  type: boolean
                keyCheck:
                  description: By this `sealblk controller` recognizes the volume's key. It does not give the key away.
                  type: string
                  maxLength: 64
                members:
                  description: >-
                    The nodes that keep a copy. Whoever changes them while the volume is served, by `sealblk volume
                    add-member` and the like, has them changed here with --volume. What counts is the status; but of a volume
                    without encryption, no node can be a member that is not named here.
                  type: array
                  minItems: 1
                  maxItems: 8
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [node]
                  items:
                    type: object
                    required: [node, address]
                    properties:
                      node:
                        description: Name of the node, as its certificate has it.
                        type: string
                        maxLength: 253
                        pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$
                      address:
                        description: "Where the node's replica listens: HOST:PORT."
                        type: string
                        maxLength: 259
                        pattern: ^[!-~]{1,253}:[0-9]{1,5}$
                      zone:
                        description: >-
                          The zone that the node is in, as its label topology.kubernetes.io/zone says. It only shows
                          whether copies are spread over zones.
                        type: string
                        maxLength: 63
                        pattern: ^[A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?$
                copies:
                  description: >-
                    The number of copies that the CSI driver brings about, as a VolumeAttributesClass or a label of the
                    claim has asked. If this is missing, the volume keeps as many as it has.
                  type: integer
                  minimum: 1
                  maximum: 8
                replicasLabel:
                  description: The claim's label storageos.com/replicas, as the CSI driver saw it last.
                  type: object
                  required: [claimUid, value]
                  properties:
                    claimUid: {type: string, maxLength: 36}
                    value: {type: string, maxLength: 63}
                driveClass:
                  description: >-
                    The class of drives that a VolumeAttributesClass has asked for. The class in force is
                    status.view.upkeep.class.
                  type: string
                  maxLength: 63
                  pattern: ^[A-Za-z0-9][-A-Za-z0-9_.]*$
                dataLocality:
                  description: >-
                    A copy follows the volume to the node that serves it. The claim's label
                    storageos.com/automatic-data-locality wins over this.
                  type: boolean
                writers:
                  description: Nodes that may write the volume beside its members, if it is not encrypted.
                  type: array
                  maxItems: 64
                  x-kubernetes-list-type: set
                  items: {type: string, maxLength: 253}
                failureMode:
                  description: >-
                    How many copies have to be in sync for a write: hard, all; soft, all but one; alwayson, one;
                    or a number.
                  type: string
                  pattern: ^(hard|soft|alwayson|[1-8])$
                  default: soft
                belowMin:
                  description: >-
                    What happens to the guest's writes while fewer copies are in sync: suspend, they wait; error,
                    they fail. Holds from the next attach on.
                  type: string
                  enum: [suspend, error]
                  default: suspend
                leaseMilliseconds:
                  description: >-
                    For how long a writer may serve reads without hearing from the other copies, and so how long
                    its successor waits if it cannot reach them.
                  type: integer
                  minimum: 1
                  maximum: 600000
                  default: 4000
                limits:
                  description: >-
                    What the virtual machine may do with the disk. What is not here has no limit. With the CSI driver, a
                    change holds within seconds, otherwise from the next start of `serve` on.
                  type: object
                  properties:
                    iops:
                      description: Requests a second, of any size.
                      type: integer
                      format: int64
                      minimum: 0
                    iopsBurst:
                      description: Requests a second in a burst, which is saved up below iops.
                      type: integer
                      format: int64
                      minimum: 0
                    bandwidth:
                      description: Bytes a second, or with Ki, Mi, Gi or Ti.
                      x-kubernetes-int-or-string: true
                      anyOf:
                        - {type: integer}
                        - {type: string}
                      minimum: 0
                      pattern: ^([0-9]{1,19}|[0-9]{1,16}Ki|[0-9]{1,13}Mi|[0-9]{1,10}Gi|[0-9]{1,7}Ti)$
                    bandwidthBurst:
                      description: Bytes a second in a burst, which is saved up below bandwidth.
                      x-kubernetes-int-or-string: true
                      anyOf:
                        - {type: integer}
                        - {type: string}
                      minimum: 0
                      pattern: ^([0-9]{1,19}|[0-9]{1,16}Ki|[0-9]{1,13}Mi|[0-9]{1,10}Gi|[0-9]{1,7}Ti)$
                    burstSeconds:
                      description: How long a full burst lasts; a minute if this is missing.
                      type: integer
                      format: int64
                      minimum: 0
                source:
                  description: >-
                    The snapshot of which the CSI driver has made the volume. copiedBytes is less than sizeBytes only if
                    version 0.5 was interrupted at that.
                  type: object
                  required: [snapshot, layer, sizeBytes, copiedBytes]
                  properties:
                    snapshot: {type: string, maxLength: 400}
                    layer: {type: integer, format: int64, minimum: 0}
                    sizeBytes: {type: integer, format: int64, minimum: 0}
                    copiedBytes: {type: integer, format: int64, minimum: 0}
                keptForSnapshots:
                  description: >-
                    Kubernetes has deleted the volume. Its copies and its key stay until the CSI driver deletes its last
                    snapshot, and no clone needs one.
                  type: boolean
            status:
              description: How the volume stands. Written by the process that serves it, and by the CSI driver's controller.
              type: object
              properties:
                observedGeneration:
                  type: integer
                  format: int64
                inSync:
                  description: "How many copies are in sync and answer, of how many: 2/3."
                  type: string
                  maxLength: 8
                nodes:
                  description: The nodes of those copies.
                  type: string
                  maxLength: 2048
                observed:
                  description: What the CSI driver's controller has found wrong. Missing while the volume is whole.
                  type: object
                  properties:
                    absent:
                      description: The members that do not answer, or have no usable copy.
                      type: array
                      maxItems: 8
                      x-kubernetes-list-type: atomic
                      items: {type: string, maxLength: 253}
                    origin:
                      description: "How many copies the origin of an unfilled clone has, if some lack: 2/3."
                      type: string
                      maxLength: 8
                    upkeep:
                      description: What upkeep does about the volume.
                      type: string
                      maxLength: 32
                    message: {type: string, maxLength: 1024}
                view:
                  description: Who may write, and which copies have every acknowledged write.
                  type: object
                  required: [volume, number, members, failureMode, leaseMilliseconds]
                  x-kubernetes-preserve-unknown-fields: true
                  properties:
                    volume:
                      description: The volume's id, which its copies have.
                      type: string
                      maxLength: 36
                    number:
                      description: Grows by one with each change.
                      type: integer
                      format: int64
                      minimum: 1
                    history:
                      description: >-
                        Which writers there were before, by which copies of another history are found out, as after the
                        cluster was restored from a backup.
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      properties:
                        checkpoint:
                          description: Every copy in sync has noted this checkpoint.
                          type: integer
                          format: int64
                        recovered:
                          description: The number of the view by which the volume was recovered last.
                          type: integer
                          format: int64
                        evidence:
                          description: What exposes an old copy, and what tells a backup that a copy was repaired.
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                          properties:
                            edition:
                              description: No stored byte of a snapshot was corrected since the view of this number.
                              type: integer
                              format: int64
                            correcting:
                              description: A writer may be correcting a snapshot. A new edition follows.
                              type: boolean
                        reigns:
                          type: array
                          maxItems: 64
                          x-kubernetes-list-type: atomic
                          items:
                            type: object
                            required: [from]
                            x-kubernetes-preserve-unknown-fields: true
                            properties:
                              from: {type: integer, format: int64}
                              attachment: {type: string, maxLength: 36}
                    writer:
                      description: Who may write; none before the first attach.
                      type: object
                      nullable: true
                      required: [node, attachment]
                      x-kubernetes-preserve-unknown-fields: true
                      properties:
                        node: {type: string, maxLength: 253}
                        attachment: {type: string, maxLength: 36}
                    members:
                      type: array
                      minItems: 1
                      maxItems: 8
                      x-kubernetes-list-type: atomic
                      items:
                        type: object
                        required: [node, address, state]
                        x-kubernetes-preserve-unknown-fields: true
                        properties:
                          node: {type: string, maxLength: 253}
                          address: {type: string, maxLength: 259}
                          zone: {type: string, maxLength: 63}
                          state:
                            description: >-
                              InSync, it has every acknowledged write; Behind, it may lack some; Added, it has not been
                              in sync yet and does not count for the failure mode; Retired, it was removed.
                            type: string
                            enum: [InSync, Behind, Added, Retired]
                          incarnation:
                            description: The life of the copy in which it is in sync.
                            type: string
                            maxLength: 36
                    failureMode: {type: string, maxLength: 8}
                    sizeBytes:
                      description: Size of the disk. The first release did not store it here.
                      type: integer
                      format: int64
                    leaseMilliseconds: {type: integer, format: int64}
                    upkeep:
                      description: >-
                        The class of the drives, the copies that are being replaced or renewed, the writer before a repair,
                        and the last scrub.
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                    features:
                      description: What a program has to know in order to use the view.
                      type: array
                      maxItems: 64
                      x-kubernetes-list-type: atomic
                      items: {type: string, maxLength: 253}
                    snapshots:
                      description: Oldest first. The copies delete every snapshot that is not here.
                      type: array
                      maxItems: 64
                      x-kubernetes-list-type: atomic
                      items:
                        type: object
                        required: [layer, name, takenSeconds, sizeBytes]
                        x-kubernetes-preserve-unknown-fields: true
                        properties:
                          layer:
                            description: The number of the view that had the snapshot first.
                            type: integer
                            format: int64
                          name: {type: string, maxLength: 63}
                          takenSeconds:
                            description: When it was taken, in seconds since 1970.
                            type: integer
                            format: int64
                          sizeBytes:
                            description: The size that the disk had.
                            type: integer
                            format: int64
                          sealed:
                            description: >-
                              A copy that has noted this checkpoint has all of the snapshot. Missing while it is being
                              taken.
                            type: integer
                            format: int64
                    origin:
                      description: Where a clone reads what it lacks, until it is filled.
                      type: object
                      required: [sizeBytes, filledBytes, sealed, wrapped]
                      x-kubernetes-preserve-unknown-fields: true
                      properties:
                        parent:
                          description: A snapshot of another volume.
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        image:
                          description: A file on one node.
                          type: object
                          x-kubernetes-preserve-unknown-fields: true
                        sizeBytes: {type: integer, format: int64}
                        filledBytes:
                          description: The clone has all below this byte.
                          type: integer
                          format: int64
                        sealed:
                          description: A copy that has noted this checkpoint has all that is filled.
                          type: integer
                          format: int64
                        wrapped:
                          description: The parent's key, or a digest of the image, under the clone's key.
                          type: string
                          maxLength: 1500
                    kept:
                      description: The volume is deleted, and its copies stay for its clones.
                      type: boolean
                snapshotRefusal:
                  description: Why a node has last refused to take or delete a snapshot for the CSI driver.
                  type: object
                  required: [request, code, message]
                  properties:
                    request: {type: string, maxLength: 36}
                    code: {type: integer}
                    message: {type: string, maxLength: 1024}
                conditions:
                  type: array
                  maxItems: 16
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type:
                        description: >-
                          Ready, enough copies are in sync for writes; Degraded, some are not; Spread, those that are
                          in sync are in more zones than one; Snapshots, only while the volume has some; Origin,
                          only while it is a clone that is not filled. ServedProven, CopiesProven, DataProven,
                          KeyProven and BackupProven are the proofs of `sealblk status`.
                        type: string
                        maxLength: 316
                      status: {type: string, enum: ["True", "False", Unknown]}
                      reason: {type: string, maxLength: 1024}
                      message: {type: string, maxLength: 32768}
                      lastTransitionTime: {type: string, format: date-time}
                      observedGeneration: {type: integer, format: int64}
