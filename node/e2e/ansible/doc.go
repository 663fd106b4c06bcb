// Package ansible runs the collection of packaging/ansible against the hosts of a lab. It needs
// ansible-core, and is `make test-ansible`.
package ansible
