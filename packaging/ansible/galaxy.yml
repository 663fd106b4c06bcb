namespace: vmctl
name: hosts
version: 1.1.0
readme: README.md
authors: [the maintainers of vmctl]
description: Set up a cluster of vmctl hosts, its witness and its guests
license: [Apache-2.0]
