// Package ansible tests the Ansible collection in packaging/ansible against the hosts of a lab. It
// needs ansible-core; `make test-ansible` runs it.
package ansible
