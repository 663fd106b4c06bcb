package parse

import (
	"strings"
	"testing"
)

// TestProblemsQuoteNoSecret checks that an error about a line with a password does not repeat the
// password.
func TestProblemsQuoteNoSecret(t *testing.T) {
	for _, file := range []string{
		"user: anna\npassword:hunter2\nname: x\n", "password: hunter2 \xe4\n", "password: *hunter2\n", "password: !!int hunter2\n",
		"{user: anna, password:hunter2}", "user: anna\nwebhook:https://example.com/hunter2\nname: x\n", "user: anna\nname:https://anna:hunter2@host\nuser: x\n",
	} {
		var into struct{ User, Password, Name, Webhook string }
		if err := DecodeYAML([]byte(file), &into, ErrorHints{}); err == nil || strings.Contains(err.Error(), "hunter") {
			t.Errorf("%q: %v", file, err)
		}
	}
}
