apiVersion: v2
name: quorate
description: A replicated, linearizable key-value store with an etcd-compatible API, an HTTP API and MQTT
type: application
# deploy/release sets both to the version of the program.
version: 2.0.0-rc.2
appVersion: 2.0.0-rc.2
kubeVersion: ">=1.27.0-0"
