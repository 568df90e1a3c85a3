# The three default sites, and a cold tier that stores a complete copy in each of two provider buckets. Each bucket's
# node needs a host of its own.
#
# First create the buckets, and the Secret with the entries access-key-id and secret-access-key. After the installation,
# run `pacsvault storage tier enable --after 365d --profile cloud-archive --yes`.
sites:
  cloud-1:
    zone: zone-a
    nodes: 1
    objectStore:
      endpoint: https://s3.eu-central-1.amazonaws.com
      region: eu-central-1
      bucket: hospital-archive
      storageClass: STANDARD_IA
      capacity: 100TB
      # Workload identity replaces the Secret.
      serviceAccountAnnotations:
        eks.amazonaws.com/role-arn: arn:aws:iam::111122223333:role/pacsvault
  cloud-2:
    zone: zone-b
    nodes: 1
    objectStore:
      endpoint: https://s3.example.org
      bucket: hospital-archive
      prefix: pacsvault
      capacity: 100TB
      scrubEgressPerDay: 10GB
      repairEgressPerDay: 2TB
      credentialsSecret: pacsvault-object-store-cloud-2
objectStorage:
  profiles:
    cloud-archive: {media: object-store, code: 1+1}
