package cloudinit

// withoutIdentity returns user data that lets a clone have its own host name and SSH host keys.
func withoutIdentity(userData string) string {
	return withoutKeys(userData, "hostname", "fqdn", "preserve_hostname", "ssh_keys")
}
