apiVersion: v2
name: quorate
description: A replicated, strongly consistent key-value store that is compatible with the etcd v3 API
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.27.0-0"
