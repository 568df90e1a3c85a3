# A three-site development cluster in one container, for evaluation. Do not store real patient data in it.
# See docs/getting-started/installation.md.
#
#   docker compose up --detach       Start the cluster
#   docker compose logs              Show its addresses and credentials
#   docker compose down              Stop it; add --volumes to delete its data
services:
  cluster:
    image: ${PACSVAULT_IMAGE:-localhost/pacsvault:0.1.0}
    command: [dev, --data-dir, /data/cluster]
    # The DICOM port accepts every client, so the ports are published only to this machine.
    ports:
      - 127.0.0.1:11112:11112 # DICOM
      - 127.0.0.1:11113:11113 # DICOMweb and the web application
      - 127.0.0.1:11114:11114 # S3
      - 127.0.0.1:11116:11116 # The console of node a1
    volumes:
      - data:/data
    tmpfs:
      - /tmp:mode=1777
    healthcheck:
      test: [CMD, pacsvault, dev, info]
      interval: 5s
      start_period: 2m
    stop_grace_period: 1m
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

volumes:
  data: {}
