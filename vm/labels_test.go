package vm

import (
	"strings"
	"testing"
)

func TestLabelSelector(t *testing.T) {
	labels := map[string]string{"role": "till", "lane": "1"}
	for terms, want := range map[string]bool{"role=till": true, "role=till lane=2": false, "role!=db": true, "site!=x": true, "lane": true, "!lane": false, "!site": true} {
		if matches, err := ParseLabelSelector(strings.Fields(terms)); err != nil || matches(labels) != want {
			t.Errorf("%s: want %t; error %v", terms, want, err)
		}
	}
	for _, term := range []string{"", "role=", "role!=", "=till", "!role=till"} {
		if _, err := ParseLabelSelector([]string{term}); err == nil {
			t.Errorf("%q was accepted", term)
		}
	}
}
