apiVersion: v2
name: quorate
description: A replicated key-value store that speaks etcd's API
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.27.0-0"
