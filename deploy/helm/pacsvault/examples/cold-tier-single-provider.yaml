# The three default sites, and a cold tier in one provider bucket. Cold studies are lost if that bucket is lost.
#
# First create the bucket, and the Secret with the entries access-key-id and secret-access-key. After the installation,
# run `pacsvault storage tier enable --after 365d --profile cloud-archive --yes`.
sites:
  cloud:
    zone: zone-a
    nodes: 1
    objectStore:
      endpoint: https://s3.example.org
      bucket: hospital-archive
      capacity: 100TB
      credentialsSecret: pacsvault-object-store-cloud
objectStorage:
  profiles:
    cloud-archive: {media: object-store, code: 2+1, acceptSingleProvider: true}
