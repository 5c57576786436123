# Gives virtual machines of KubeVirt their sealblk disks by vhost-user. Needs KubeVirt 1.9 with the feature gate `Plugins`.
#
# KubeVirt describes such a disk as the file disk.img in the PVC's folder. This names the socket beside it instead, and
# leaves out what libvirt refuses there: cache, io, discard, error policy, I/O threads, serial number, block size.
#
# The webhook of `sealblk controller` writes the annotation: names of volumes, separated by commas.
#
# A disk stays a file if it is read-only or shared, if its bus is not virtio, and if KubeVirt tracks its changes (qcow2).
apiVersion: plugin.kubevirt.io/v1alpha1
kind: Plugin
metadata:
  name: sealblk
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: kubevirt
spec:
  domainHooks:
    # Not a condition of the whole plugin: KubeVirt evaluates that one where there are no annotations, too, and fails.
    # No other process can read the memory of a machine with LaunchSecurity.
    - condition: '"sealblk.io/disks" in vmi.Annotations && !has(vmi.Spec.Domain.LaunchSecurity)'
      cel:
        # KubeVirt may evaluate this again with its own result, from which it has lost the source. So nothing here may
        # depend on the source or the type of a disk.
        expression: |
          Domain{
            MemoryBacking: DomainMemoryBacking{
              MemorySource: DomainMemorySource{Type: "memfd"},
              MemoryAccess: DomainMemoryAccess{Mode: "shared"}
            },
            Devices: DomainDeviceList{
              Disks: domainSpec.Devices.Disks.map(d,
                d.Device == "disk" && d.Target.Bus == "virtio" && !has(d.ReadOnly) && !has(d.Shareable)
                && d.Driver.Type == "raw" && vmi.Spec.Volumes.exists(v, "ua-" + v.Name == d.Alias.Name
                  && ("," + vmi.Annotations["sealblk.io/disks"] + ",").contains("," + v.Name + ","))
                ? DomainDisk{
                    Device: "disk",
                    Model: d.Model,
                    Driver: DomainDiskDriver{
                      Name: "qemu",
                      Type: "raw",
                      Queues: has(d.Driver.Queues) ? dyn(d.Driver.Queues) : null
                    },
                    Source: DomainDiskSource{
                      VHostUser: DomainDiskSourceVHostUser{
                        UNIX: DomainChardevSourceUNIX{
                          Path: "/var/run/kubevirt-private/vmi-disks/"
                            + vmi.Spec.Volumes.filter(v, "ua-" + v.Name == d.Alias.Name)[0].Name + "/blk",
                          Reconnect: DomainChardevSourceReconnect{Enabled: "yes", Timeout: 1u}
                        }
                      }
                    },
                    Target: d.Target,
                    Alias: d.Alias,
                    Boot: has(d.Boot) ? d.Boot : null,
                    Address: has(d.Address) ? d.Address : null
                  }
                : d)
            }
          }
