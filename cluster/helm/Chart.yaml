apiVersion: v2
name: tertulia
description: A leaderless replicated message broker
type: application
version: 0.4.0
kubeVersion: ">=1.25.0-0"
