# For tests: what 'sealblk key generate' of this commit wrote.
apiVersion: v1
kind: Secret
metadata:
  name: storageos-volume-key-905e4407-fac5-426b-8dc3-18d7916bcc96
  namespace: "vms"
  labels:
    app.kubernetes.io/component: volume-key
    app.kubernetes.io/managed-by: sealblk
    app.kubernetes.io/name: sealblk
    storageos.com/pvc: "disk-0"
type: Opaque
data:
  key: iYtHd/DeqnAkMxXftvziMEqVSfuntqfCUlM7pYqHd/SNhvDvHgDq5TwpFp5w857eGlaa1mqAj+T5cO3MTLlf8A==
  iv: DcH3VOOUDkun38I8kpbumHcJGBRUejl+q2jBDBgmf2o=
  vuk: G4Gvoc0NkTFnSO67V6GOIieMDlaDq6UGvlFZ5rp42blGBmuYURrT8Z73UjOeHwo3TSHVnVZSv02nTyZqeRwRx9a5B/NyVYYBP4rGY0F4P04=
  hmac: g3GVxkNCmG0+GJr3sp3yrLDF6LPjHT0RoMqxEo7Ur34=
---
# A new key for the namespace. Never let it replace one that is there already: what is wrapped under that one would be
# unreadable. kubectl create leaves it alone, kubectl apply does not; --namespace-key makes a manifest without this.
apiVersion: v1
kind: Secret
metadata:
  name: storageos-namespace-key
  namespace: "vms"
  labels:
    app.kubernetes.io/component: namespace-key
    app.kubernetes.io/managed-by: sealblk
    app.kubernetes.io/name: sealblk
type: Opaque
data:
  key: ZXGEvsCYmcNx+b60ZVzuvaEpurqUGAgrlLCdF/DM5pU=
