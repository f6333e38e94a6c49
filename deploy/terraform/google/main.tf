# A Quorate cluster on Google Cloud. Only the machines and the address range `clients` can connect to it.
#
#   terraform init
#   terraform apply -var project=PROJECT -var clients=203.0.113.0/24 -var package_url=URL -var package_sha256=SUM \
#     -var ssh_key="$(cat ~/.ssh/id_ed25519.pub)"

terraform {
  required_providers {
    google = { source = "hashicorp/google", version = "~> 6.0" }
  }
}

variable "project" {
  type = string
}

variable "zones" {
  description = "The zones for the machines, all in one region."
  type        = list(string)
  default     = ["europe-west3-a", "europe-west3-b", "europe-west3-c"]
}

variable "size" {
  type    = string
  default = "e2-small"
}

provider "google" {
  project = var.project
  region  = join("-", slice(split("-", var.zones[0]), 0, 2))
}

locals {
  ssh_user         = "quorate-admin"
  public_addresses = google_compute_address.machine[*].address
  addresses        = [for at in range(var.machines) : cidrhost("10.47.0.0/24", at + 10)]
}

resource "google_compute_network" "quorate" {
  name                    = "quorate"
  auto_create_subnetworks = false
}

resource "google_compute_subnetwork" "quorate" {
  name          = "quorate"
  network       = google_compute_network.quorate.id
  ip_cidr_range = "10.47.0.0/24"
}

resource "google_compute_firewall" "machines" {
  name        = "quorate-machines"
  network     = google_compute_network.quorate.id
  source_tags = ["quorate"]
  target_tags = ["quorate"]
  allow {
    protocol = "tcp"
    ports    = ["4747-4748"]
  }
}

resource "google_compute_firewall" "clients" {
  name          = "quorate-clients"
  network       = google_compute_network.quorate.id
  source_ranges = [var.clients]
  target_tags   = ["quorate"]
  allow {
    protocol = "tcp"
    ports    = local.client_ports
  }
}

# Allocated before the machine, which advertises this address to clients.
resource "google_compute_address" "machine" {
  count = var.machines
  name  = "quorate-${count.index + 1}"
}

# The data disk is kept when its machine is replaced. Google Cloud encrypts all disks.
resource "google_compute_disk" "data" {
  count = var.machines
  name  = "quorate-data-${count.index + 1}"
  zone  = element(var.zones, count.index) # Wraps around after the last zone.
  type  = "pd-ssd"
  size  = var.data_gb
  lifecycle {
    # To delete the data, remove this line first.
    prevent_destroy = true
    ignore_changes  = [zone]
  }
}

resource "google_compute_instance" "machine" {
  count        = var.machines
  name         = "quorate-${count.index + 1}"
  zone         = google_compute_disk.data[count.index].zone
  machine_type = var.size
  tags         = ["quorate"]
  boot_disk {
    initialize_params {
      # An image with cloud-init.
      image = "ubuntu-os-cloud/ubuntu-2404-lts-amd64"
      size  = 20
      type  = "pd-ssd"
    }
  }
  attached_disk {
    source      = google_compute_disk.data[count.index].id
    device_name = "quorate-data"
  }
  network_interface {
    subnetwork = google_compute_subnetwork.quorate.id
    network_ip = local.addresses[count.index]
    access_config {
      nat_ip = google_compute_address.machine[count.index].address
    }
  }
  metadata = {
    ssh-keys = "${local.ssh_user}:${var.ssh_key}"
    user-data = templatefile(local.cloud_init, merge(local.shared, {
      public_address = google_compute_address.machine[count.index].address
      zone           = google_compute_disk.data[count.index].zone
      data_disk      = "/dev/disk/by-id/google-quorate-data"
    }))
  }
}
