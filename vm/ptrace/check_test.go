package ptrace

import "testing"

func TestYamaScopes(t *testing.T) {
	for scope, want := range map[string]struct{ withCapability, without bool }{
		"": {true, true}, "0": {true, true}, "1": {true, false}, "2": {true, false}, "3": {false, false},
	} {
		withCapability, without := checkYama(scope, true), checkYama(scope, false)
		if (withCapability == nil) != want.withCapability || (without == nil) != want.without {
			t.Errorf("scope %q: got %v with CAP_SYS_PTRACE, and %v without", scope, withCapability, without)
		}
	}
}
