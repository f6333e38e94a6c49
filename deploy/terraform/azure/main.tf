# A Quorate cluster on Azure. Only the machines and the address range `clients` can connect to it.
#
#   terraform init
#   terraform apply -var subscription=ID -var clients=203.0.113.0/24 -var package_url=URL -var package_sha256=SUM \
#     -var ssh_key="$(cat ~/.ssh/id_rsa.pub)"

terraform {
  required_providers {
    azurerm = { source = "hashicorp/azurerm", version = "~> 4.0" }
  }
}

variable "subscription" {
  type = string
}

variable "location" {
  type    = string
  default = "westeurope"
}

variable "zones" {
  description = "The availability zones for the machines. Use [] in a region without zones."
  type        = list(string)
  default     = ["1", "2", "3"]
}

variable "size" {
  type    = string
  default = "Standard_B2s"
}

provider "azurerm" {
  subscription_id = var.subscription
  features {}
}

locals {
  ssh_user         = "quorate-admin"
  public_addresses = azurerm_public_ip.machine[*].ip_address
  addresses        = [for at in range(var.machines) : cidrhost("10.47.0.0/24", at + 10)]
}

resource "azurerm_resource_group" "quorate" {
  name     = "quorate"
  location = var.location
}

resource "azurerm_virtual_network" "quorate" {
  name                = "quorate"
  resource_group_name = azurerm_resource_group.quorate.name
  location            = azurerm_resource_group.quorate.location
  address_space       = ["10.47.0.0/16"]
}

resource "azurerm_subnet" "quorate" {
  name                 = "quorate"
  resource_group_name  = azurerm_resource_group.quorate.name
  virtual_network_name = azurerm_virtual_network.quorate.name
  address_prefixes     = ["10.47.0.0/24"]
}

# By default, Azure allows traffic within the network and denies the rest. This admits the clients.
resource "azurerm_network_security_group" "quorate" {
  name                = "quorate"
  resource_group_name = azurerm_resource_group.quorate.name
  location            = azurerm_resource_group.quorate.location
  security_rule {
    name                       = "clients"
    priority                   = 100
    direction                  = "Inbound"
    access                     = "Allow"
    protocol                   = "Tcp"
    source_port_range          = "*"
    source_address_prefix      = var.clients
    destination_port_ranges    = local.client_ports
    destination_address_prefix = "*"
  }
}

resource "azurerm_subnet_network_security_group_association" "quorate" {
  subnet_id                 = azurerm_subnet.quorate.id
  network_security_group_id = azurerm_network_security_group.quorate.id
}

resource "azurerm_public_ip" "machine" {
  count               = var.machines
  name                = "quorate-${count.index + 1}"
  resource_group_name = azurerm_resource_group.quorate.name
  location            = azurerm_resource_group.quorate.location
  allocation_method   = "Static"
  sku                 = "Standard"
  zones               = try([element(var.zones, count.index)], null) # The zone of the machine.
  lifecycle {
    # The machine stays in its zone, too.
    ignore_changes = [zones]
  }
}

resource "azurerm_network_interface" "machine" {
  count               = var.machines
  name                = "quorate-${count.index + 1}"
  resource_group_name = azurerm_resource_group.quorate.name
  location            = azurerm_resource_group.quorate.location
  ip_configuration {
    name                          = "main"
    subnet_id                     = azurerm_subnet.quorate.id
    private_ip_address_allocation = "Static"
    private_ip_address            = local.addresses[count.index]
    public_ip_address_id          = azurerm_public_ip.machine[count.index].id
  }
}

# The data disk is kept when its machine is replaced. Azure encrypts all managed disks.
resource "azurerm_managed_disk" "data" {
  count                = var.machines
  name                 = "quorate-data-${count.index + 1}"
  resource_group_name  = azurerm_resource_group.quorate.name
  location             = azurerm_resource_group.quorate.location
  zone                 = try(element(var.zones, count.index), null) # Wraps around after the last zone.
  storage_account_type = "Premium_LRS"
  create_option        = "Empty"
  disk_size_gb         = var.data_gb
  lifecycle {
    # To delete the data, remove this line first.
    prevent_destroy = true
    ignore_changes  = [zone]
  }
}

resource "azurerm_linux_virtual_machine" "machine" {
  count                 = var.machines
  name                  = "quorate-${count.index + 1}"
  resource_group_name   = azurerm_resource_group.quorate.name
  location              = azurerm_resource_group.quorate.location
  zone                  = length(var.zones) > 0 ? azurerm_managed_disk.data[count.index].zone : null
  size                  = var.size
  admin_username        = local.ssh_user
  network_interface_ids = [azurerm_network_interface.machine[count.index].id]
  admin_ssh_key {
    username   = local.ssh_user
    public_key = var.ssh_key
  }
  os_disk {
    caching              = "ReadOnly"
    storage_account_type = "Premium_LRS"
  }
  source_image_reference {
    publisher = "Debian"
    offer     = "debian-12"
    sku       = "12-gen2"
    version   = "latest"
  }
  custom_data = base64encode(templatefile(local.cloud_init, merge(local.shared, {
    public_address = azurerm_public_ip.machine[count.index].ip_address
    zone           = length(var.zones) > 0 ? "${var.location}-${azurerm_managed_disk.data[count.index].zone}" : ""
    data_disk      = "/dev/disk/azure/scsi1/lun0"
  })))
  lifecycle {
    # A change, such as a new package, would replace all machines at once.
    ignore_changes = [admin_ssh_key, custom_data, zone]
  }
}

resource "azurerm_virtual_machine_data_disk_attachment" "data" {
  count              = var.machines
  managed_disk_id    = azurerm_managed_disk.data[count.index].id
  virtual_machine_id = azurerm_linux_virtual_machine.machine[count.index].id
  lun                = 0
  # A write cache would lose acknowledged writes.
  caching = "None"
}
