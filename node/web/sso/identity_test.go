package sso

import (
	"slices"
	"testing"
)

func TestGroupsOfZitadelAndKeycloak(t *testing.T) {
	type object = map[string]any
	all := claims{
		"roles": object{"it": object{"1": "example.com"}}, "access": object{"vmctl.example.com": object{"roles": []any{"it"}}}, "flags": object{"it": false},
	}
	for name, want := range map[string][]string{"roles": {"it"}, "access.vmctl.example.com.roles": {"it"}, "flags": nil} {
		if got := all.list(name); !slices.Equal(got, want) {
			t.Errorf("the claim %s has %q, want %q", name, got, want)
		}
	}
}
