package web

import "vmctl/node/api"

// RoleNamed is the inverse of RoleDisplayName, and also accepts the API's names. It returns "" for an unknown name.
func RoleNamed(name string) api.AccountRole {
	for role, displayName := range roleNames {
		if name == displayName || name == string(role) {
			return role
		}
	}
	return ""
}
