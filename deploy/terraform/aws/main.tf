# A Quorate cluster on AWS. Only the machines and the address range `clients` can connect to it.
#
#   terraform init
#   terraform apply -var clients=203.0.113.0/24 -var package_url=URL -var package_sha256=SUM \
#     -var ssh_key="$(cat ~/.ssh/id_ed25519.pub)"

terraform {
  required_providers {
    aws = { source = "hashicorp/aws", version = "~> 5.0" }
  }
}

variable "region" {
  type    = string
  default = "eu-central-1"
}

variable "size" {
  description = "An instance type with NVMe disks, as all Nitro types have."
  type        = string
  default     = "t3.small"
}

provider "aws" {
  region = var.region
}

locals {
  ssh_user         = "admin"
  public_addresses = aws_eip.machine[*].public_ip
  # One subnet for each machine, not for each zone: the addresses then do not depend on the number of zones.
  subnets   = [for at in range(var.machines) : "10.47.${at}.0/24"]
  addresses = [for subnet in local.subnets : cidrhost(subnet, 10)]
  # Has one element if there is an archive in S3.
  archive = regexall("^s3://(?P<bucket>[^/]+)/(?P<path>.+)$", var.archive)
}

data "aws_ami" "debian" {
  most_recent = true
  owners      = ["136693071363"]
  filter {
    name   = "name"
    values = ["debian-12-amd64-*"]
  }
}

data "aws_availability_zones" "all" {
  state = "available"
  # Leaves out local zones.
  filter {
    name   = "opt-in-status"
    values = ["opt-in-not-required"]
  }
}

resource "aws_vpc" "quorate" {
  cidr_block = "10.47.0.0/16"
}

resource "aws_internet_gateway" "quorate" {
  vpc_id = aws_vpc.quorate.id
}

resource "aws_subnet" "quorate" {
  count             = var.machines
  vpc_id            = aws_vpc.quorate.id
  cidr_block        = local.subnets[count.index]
  availability_zone = element(data.aws_availability_zones.all.names, count.index) # Wraps around after the last zone.
  lifecycle {
    # The list changes when a zone fails or is added. That would replace machines, and their data with them.
    ignore_changes = [availability_zone]
  }
}

resource "aws_route_table" "quorate" {
  vpc_id = aws_vpc.quorate.id
  route {
    cidr_block = "0.0.0.0/0"
    gateway_id = aws_internet_gateway.quorate.id
  }
}

resource "aws_route_table_association" "quorate" {
  count          = var.machines
  subnet_id      = aws_subnet.quorate[count.index].id
  route_table_id = aws_route_table.quorate.id
}

resource "aws_security_group" "quorate" {
  name   = "quorate"
  vpc_id = aws_vpc.quorate.id
  ingress {
    description = "Between the machines"
    from_port   = 4747
    to_port     = 4748
    protocol    = "tcp"
    self        = true
  }
  dynamic "ingress" {
    for_each = local.client_ports
    content {
      description = "Clients"
      from_port   = ingress.value
      to_port     = ingress.value
      protocol    = "tcp"
      cidr_blocks = [var.clients]
    }
  }
  egress {
    from_port   = 0
    to_port     = 0
    protocol    = "-1"
    cidr_blocks = ["0.0.0.0/0"]
  }
}

resource "aws_key_pair" "quorate" {
  key_name   = "quorate"
  public_key = var.ssh_key
}

resource "aws_network_interface" "machine" {
  count           = var.machines
  subnet_id       = aws_subnet.quorate[count.index].id
  private_ips     = [local.addresses[count.index]]
  security_groups = [aws_security_group.quorate.id]
}

# Allocated before the machine, which advertises this address to clients.
resource "aws_eip" "machine" {
  count             = var.machines
  domain            = "vpc"
  network_interface = aws_network_interface.machine[count.index].id
  depends_on        = [aws_internet_gateway.quorate]
}

# The data disk is kept when its machine is replaced.
resource "aws_ebs_volume" "data" {
  count             = var.machines
  availability_zone = aws_subnet.quorate[count.index].availability_zone
  type              = "gp3"
  size              = var.data_gb
  encrypted         = true
  tags              = { Name = "quorate-data-${count.index + 1}" }
  lifecycle {
    # To delete the data, remove this line first.
    prevent_destroy = true
  }
}

# The role may use only the archive's path.
resource "aws_iam_role" "archive" {
  count       = length(local.archive)
  name_prefix = "quorate-archive-"
  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { Service = "ec2.amazonaws.com" } }]
  })
}

resource "aws_iam_role_policy" "archive" {
  count = length(local.archive)
  role  = aws_iam_role.archive[0].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      {
        Effect    = "Allow"
        Action    = "s3:ListBucket"
        Resource  = "arn:aws:s3:::${local.archive[0].bucket}"
        Condition = { StringLike = { "s3:prefix" = "${local.archive[0].path}/*" } }
      },
      {
        Effect   = "Allow"
        Action   = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
        Resource = "arn:aws:s3:::${local.archive[0].bucket}/${local.archive[0].path}/*"
      },
    ]
  })
}

resource "aws_iam_instance_profile" "archive" {
  count       = length(local.archive)
  name_prefix = "quorate-archive-"
  role        = aws_iam_role.archive[0].name
}

resource "aws_instance" "machine" {
  count                = var.machines
  ami                  = data.aws_ami.debian.id
  instance_type        = var.size
  key_name             = aws_key_pair.quorate.key_name
  iam_instance_profile = one(aws_iam_instance_profile.archive[*].name)
  network_interface {
    device_index         = 0
    network_interface_id = aws_network_interface.machine[count.index].id
  }
  user_data = templatefile(local.cloud_init, merge(local.shared, {
    public_address = aws_eip.machine[count.index].public_ip
    zone           = aws_subnet.quorate[count.index].availability_zone
    archive_env    = coalesce(var.archive_env, "AWS_REGION=${var.region}")
    data_disk      = "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_${replace(aws_ebs_volume.data[count.index].id, "-", "")}"
  }))
  root_block_device {
    volume_type = "gp3"
    volume_size = 20
    encrypted   = true
  }
  # IMDSv2 only.
  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }
  tags = { Name = "quorate-${count.index + 1}" }
  # The package is downloaded at the first boot.
  depends_on = [aws_route_table_association.quorate]
  lifecycle {
    # A new image would replace all machines at once. New user data would restart them all.
    ignore_changes = [ami, user_data]
  }
}

resource "aws_volume_attachment" "data" {
  count                          = var.machines
  device_name                    = "/dev/sdf"
  volume_id                      = aws_ebs_volume.data[count.index].id
  instance_id                    = aws_instance.machine[count.index].id
  stop_instance_before_detaching = true
}
