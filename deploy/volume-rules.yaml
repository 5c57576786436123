# What a server can keep from being changed in a Volume from Kubernetes 1.25 on: the key, the members and the
# like, and that the number of a view never goes down. sealblk checks the view by itself in any case.
#
#   kubectl patch crd volumes.sealblk.io --type=json --patch-file=deploy/volume-rules.yaml
- op: add
  path: /spec/versions/0/schema/openAPIV3Schema/properties/spec/x-kubernetes-validations
  value:
    - rule: "!self.encrypted || !has(oldSelf.key) || has(self.key)"
      message: an encrypted volume keeps its key
    - rule: "has(self.kind) ? has(oldSelf.kind) && self.kind == oldSelf.kind : !has(oldSelf.kind)"
      message: a volume keeps its kind
- op: add
  path: /spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/sectorSize/x-kubernetes-validations
  value:
    - {rule: self == oldSelf, message: a volume keeps its sector size}
- op: add
  path: /spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/encrypted/x-kubernetes-validations
  value:
    - {rule: self == oldSelf, message: a volume stays encrypted or not}
- op: add
  path: /spec/versions/0/schema/openAPIV3Schema/x-kubernetes-validations
  value:
    # Once there are copies, the members of the spec stay as they are or become those of the view. Without encryption, a
    # node has to be in the spec before it can be a member.
    - rule: >-
        self.spec.members == oldSelf.spec.members || !has(self.status) || !has(self.status.view) || ((!self.spec.encrypted
        || self.spec.members.all(m, self.status.view.members.exists(v, v.node == m.node && v.address == m.address
        && v.state != 'Retired' && (has(m.zone) ? has(v.zone) && v.zone == m.zone : !has(v.zone)))))
        && self.status.view.members.all(v, v.state == 'Retired' || self.spec.members.exists(m, m.node == v.node)))
      message: the members are changed by sealblk volume add-member, remove-member and move, with --volume
    # The first release added members without the spec. They stay.
    - rule: >-
        self.spec.encrypted || !has(self.status) || !has(self.status.view)
        || self.status.view.members.all(v, v.state == 'Retired' || self.spec.members.exists(m, m.node == v.node)
        || (has(oldSelf.status) && has(oldSelf.status.view)
        && oldSelf.status.view.members.exists(o, o.node == v.node && o.state != 'Retired')))
      message: without encryption, only a node that the spec names can be a member
    # Here and not below: rules on what is not there any more are not asked.
    - rule: "!has(oldSelf.status) || !has(oldSelf.status.view) || (has(self.status) && has(self.status.view))"
      message: a view is followed by another
    - rule: >-
        has(self.spec.writers) ? has(oldSelf.spec.writers) && self.spec.writers == oldSelf.spec.writers
        : !has(oldSelf.spec.writers)
      message: a volume keeps its writers
    - rule: >-
        self.spec.failureMode == oldSelf.spec.failureMode
        || (has(self.status) && has(self.status.view) && self.spec.failureMode == self.status.view.failureMode)
      message: the failure mode is changed by sealblk volume set, with --volume
# Replaces a rule of version 0.4 and earlier, which allowed no change.
- op: add
  path: /spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/failureMode/x-kubernetes-validations
  value: []
- op: add
  path: /spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/leaseMilliseconds/x-kubernetes-validations
  value:
    - {rule: self == oldSelf, message: a volume keeps its lease}
- op: add
  path: /spec/versions/0/schema/openAPIV3Schema/properties/status/properties/view/properties/volume/x-kubernetes-validations
  value:
    - {rule: self == oldSelf, message: a volume keeps its id}
- op: add
  path: /spec/versions/0/schema/openAPIV3Schema/properties/status/properties/view/properties/number/x-kubernetes-validations
  value:
    - {rule: self >= oldSelf, message: the number of a view never goes down}
- op: add
  path: /spec/versions/0/schema/openAPIV3Schema/properties/status/properties/view/x-kubernetes-validations
  value:
    - rule: "(has(self.features) && 'snapshots' in self.features) == (has(self.snapshots) && size(self.snapshots) > 0)"
      message: a view has both the feature snapshots and their list, or neither
