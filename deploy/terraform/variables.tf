# Variables and outputs for all clouds. The directory of each cloud links to this file.

variable "machines" {
  description = "The number of machines: 1, 3 or 5."
  type        = number
  default     = 3
  validation {
    condition     = contains([1, 3, 5], var.machines)
    error_message = "Use 1, 3 or 5 machines. An even number adds no fault tolerance: four machines tolerate one failure, the same as three."
  }
}

variable "clients" {
  description = "The address range of the clients, such as 203.0.113.0/24."
  type        = string
}

variable "package_url" {
  description = "The URL of Quorate's Debian package for amd64, which the machines download."
  type        = string
}

variable "package_sha256" {
  description = "The checksum of that package, from sha256sum."
  type        = string
  validation {
    condition     = can(regex("^[0-9a-f]{64}$", var.package_sha256))
    error_message = "Use the 64 hexadecimal digits that sha256sum prints."
  }
}

variable "data_gb" {
  description = "The size of each machine's data disk."
  type        = number
  default     = 20
}

variable "etcd_port" {
  description = "A port for etcd clients, such as 2379, open to `clients`. By default there is none."
  type        = number
  default     = null
}

variable "mqtt_port" {
  description = "A port for MQTT with TLS, such as 8883, open to `clients`. By default there is none."
  type        = number
  default     = null
}

variable "http_port" {
  description = "A port for metrics and the dashboard, open to `clients`. By default they are at 127.0.0.1:4780."
  type        = number
  default     = null
}

variable "archive" {
  description = "The address of an archive in an existing bucket, such as s3://bucket/prod: see docs/guides/archive.md."
  type        = string
  default     = ""
  validation {
    condition     = can(regex("^((s3|gs|az)://[^/]+/.*[^/])?$", var.archive))
    error_message = "Use an address such as s3://bucket/prod, with a path and without a slash at its end."
  }
}

variable "archive_env" {
  description = "One variable that the archive needs, such as AZURE_STORAGE_ACCOUNT_NAME=name. It must not be a secret."
  type        = string
  default     = ""
}

variable "ssh_key" {
  description = "The public key for logging in by SSH."
  type        = string
}

locals {
  client_ports = compact([22, 4747, 4748, var.etcd_port, var.mqtt_port, var.http_port])
  cloud_init   = "${path.module}/../../cloud-init/quorate.yaml"
  # The variables of that file that are the same on all machines.
  shared = {
    cluster        = join(",", local.addresses)
    package_url    = var.package_url
    package_sha256 = var.package_sha256
    http           = var.http_port == null ? "127.0.0.1:4780" : "0.0.0.0:${var.http_port}"
    etcd           = var.etcd_port == null ? "" : "0.0.0.0:${var.etcd_port}"
    mqtt           = var.mqtt_port == null ? "" : "0.0.0.0:${var.mqtt_port}"
    archive        = var.archive
    archive_env    = var.archive_env
  }
}

output "addresses" {
  value = local.public_addresses
}

output "next" {
  description = "The commands that start the cluster. The private keys never pass through Terraform."
  value = join("\n", concat(
    ["quorate certs init", "quorate certs issue --client root"],
    ["quorate certs issue ${join(" ", local.public_addresses)}"],
    var.archive == "" ? [] : ["test -e archive.key || (umask 077; openssl rand -hex 32 >archive.key)    # keep a copy elsewhere"],
    [for at in local.public_addresses : "../../install-certificate quorate-certs/${at} ${local.ssh_user}@${at}${var.archive == "" ? "" : " archive.key"}"],
    ["ssh ${local.ssh_user}@${local.public_addresses[0]} sudo quorate init ${local.addresses[0]} --tls /etc/quorate/tls    # only for a new cluster"],
    ["quorate status --server ${join(",", local.public_addresses)} --tls quorate-certs/root"],
  ))
}
