package sso

import (
	"slices"
	"testing"
)

func TestOptionalScopesAreLeftOutOneByOne(t *testing.T) {
	p := &Provider{scopes: []string{"openid", "groups", "offline_access"}}
	refused := &refusal{Code: invalidScope}
	for _, want := range [][]string{{"openid", "groups"}, {"openid"}} {
		p = p.withFewerScopes(refused)
		if p == nil || !slices.Equal(p.scopes, want) {
			t.Fatalf("got %+v, want the scopes %v", p, want)
		}
	}
	if p.withFewerScopes(refused) != nil {
		t.Error("the login is retried without a change")
	}

	chosen := &Provider{config: Config{Scopes: []string{"offline_access"}}, scopes: []string{"openid", "offline_access"}}
	if chosen.withFewerScopes(refused) != nil {
		t.Error("a scope that the user has chosen is left out")
	}
}
