#cloud-config
# Prepares one machine of a Quorate cluster, on any cloud. Terraform fills in this file. To use it manually, replace each variable:
#
#   cluster          the addresses of all machines, such as 10.0.0.1,10.0.0.2,10.0.0.3
#   package_url      where to download the package
#   package_sha256   its checksum, from sha256sum
#   http             the address for metrics and the dashboard, such as 127.0.0.1:4780
#
# These may be empty:
#
#   etcd             the address for etcd clients, such as 0.0.0.0:2379
#   mqtt             the address for MQTT clients, such as 0.0.0.0:8883
#   public_address   the address of this machine for clients outside the machines' network
#   zone             the zone of this machine
#   archive          the address of an archive, such as s3://bucket/prod: see docs/guides/archive.md
#   archive_env      one variable that it needs, such as AWS_REGION=eu-central-1. Credentials come from the instance's role
#   data_disk        a disk for the data, by a stable name in /dev/disk/. It is formatted if it is blank
#
# This file contains no private key, because every process on a machine can read its user data. Quorate therefore starts
# only after deploy/install-certificate has installed the certificate, and the archive's key.
#
# Then run `quorate init` once, by hand. Never add it here: after a loss of all disks, it would found an empty cluster.
#
# Open the ports 4747 and 4748 to the machines and the clients, and to nobody else.
write_files:
  - path: /etc/quorate/quorate.env
    permissions: "0640"
    content: |
      QUORATE_CLUSTER=${cluster}
      QUORATE_TLS=/etc/quorate/tls
      QUORATE_DATA=/var/lib/quorate
      QUORATE_HTTP=${http}
      QUORATE_ETCD=${etcd}
      QUORATE_MQTT=${mqtt}
      QUORATE_ADVERTISE_CLIENTS=${public_address}
      QUORATE_ZONE=${zone}
      QUORATE_ARCHIVE=${archive}
      ${archive_env}
  - path: /usr/local/sbin/quorate-first-boot
    permissions: "0755"
    content: |
      #!/bin/sh
      # Unlike a list in runcmd, this script stops at the first error. It is safe to run it again.
      set -eu
      sed -i '/=$/d' /etc/quorate/quorate.env

      # Retries for ten minutes, because the network, the disk and dpkg's lock may not be available yet.
      retry() {
          for _ in $(seq 300); do
              "$@" && return
              sleep 2
          done
          echo "giving up: $*" >&2
          return 1
      }

      disk='${data_disk}'
      if [ -n "$disk" ]; then
          retry test -b "$disk"
          # Format the disk only if it is blank (exit code 2). It may hold the data of the machine that this one replaces.
          blkid --probe "$disk" || { [ "$?" = 2 ] && mkfs.ext4 -q "$disk"; }
          # The service depends on this unit, so it never starts with an empty directory in place of the disk.
          printf '[Mount]\nWhat=%s\nWhere=/var/lib/quorate\nType=ext4\n' "$disk" \
              >/etc/systemd/system/var-lib-quorate.mount
          systemctl daemon-reload
          systemctl start var-lib-quorate.mount
      fi

      package=/var/cache/quorate.deb
      retry curl --fail --silent --show-error --location --max-time 300 --output "$package" '${package_url}'
      echo "${package_sha256}  $package" | sha256sum --check
      # Keep the quorate.env from above.
      retry dpkg --install --force-confold "$package"
      rm "$package"
runcmd:
  - [/usr/local/sbin/quorate-first-boot]
