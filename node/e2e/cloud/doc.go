// Package cloud holds the end-to-end tests that need a real cloud image: Debian with GRUB, systemd
// and cloud-init, built from Debian's packages. `make test-cloud` runs them; emulated guests take
// minutes.
package cloud
