namespace: vmctl
name: hosts
version: 1.0.0
readme: README.md
authors: [the maintainers of vmctl]
description: Make a pair of vmctl hosts, its witness and its guests
license: [Apache-2.0]
