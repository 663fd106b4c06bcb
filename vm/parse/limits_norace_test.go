//go:build !race

package parse

import (
	"fmt"
	"runtime"
	"strings"
	"testing"
)

func numbered(format string, count int) string {
	var text strings.Builder
	for i := range count {
		fmt.Fprintf(&text, format, i)
	}
	return text.String()
}

func allocated(do func()) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	do()
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}

// TestCostlyDocuments checks that pathological documents are rejected with a short error and few
// allocations. It does not run under the race detector, which makes sync.Pool drop items and so
// multiplies the allocations.
func TestCostlyDocuments(t *testing.T) {
	bomb := "a0: &a0 [x, x]\n"
	for i := range 25 {
		bomb += fmt.Sprintf("a%d: &a%[1]d [*a%d, *a%[2]d]\n", i+1, i)
	}
	long := strings.Repeat("x", 500_000)
	for name, test := range map[string]struct{ document, want string }{
		"repeated keys":        {strings.Repeat("name: x\n", 1000), `line 2: mapping key "name" already defined at line 1`},
		"repeated nested keys": {"parts: [{" + strings.Repeat("name: x, ", 1000) + "}]", "already defined"},
		"repeated JSON keys":   {"{" + strings.Repeat(`"name":"x",`, 1000) + `"name":"x"}`, "already defined"},
		"repeated list keys":   {strings.Repeat("[]: x\n", 1000), "already defined"},
		"distinct keys":        {numbered("k%d: x\n", 10_000), "more than 256 keys"},
		"unknown fields":       {"parts:\n" + strings.Repeat("- {"+numbered("k%d: x, ", 200)+"}\n", 40), "and 7980 more problems"},
		"wrong types":          {"words: [" + strings.Repeat("[], ", 1000) + "]", "and 980 more problems"},
		"long list":            {"words: [" + strings.Repeat("x,", 2000) + "]", "more than 1024 items"},
		"many values":          {"words: [" + strings.Repeat("x,", 500_000) + "]", "more than 20000"},
		"many block items":     {"words:\n" + strings.Repeat("-\n", 500_000), "more than 20000"},
		"many comments":        {strings.Repeat("#\n\n", 300_000), "more than 20000"},
		"depth":                {strings.Repeat("[", 9000) + strings.Repeat("]", 9000), "levels deep"},
		"alias of itself":      {"parts: &a [{parts: *a}]", "contains itself"},
		"aliases of aliases":   {bomb, "aliases expand"},
		"aliases of long text": {"name: &a " + long + "\nwords: [" + strings.Repeat("*a,", 1000) + "]", "aliases expand"},
		"long key":             {"? " + long + "\n: x", "unknown field"},
		"long line":            {"name:" + long, "cannot construct"},
		"long unknown alias":   {"name: *" + long, "unknown anchor"},
	} {
		t.Run(name, func(t *testing.T) {
			var err error
			cost := allocated(func() { err = DecodeYAML([]byte(test.document), new(sample), ErrorHints{}) })
			if err == nil || !strings.Contains(err.Error(), test.want) || len(err.Error()) > 10_000 {
				t.Errorf("got %.300v (%d bytes), want %q", err, len(fmt.Sprint(err)), test.want)
			}
			if cost > 32<<20 {
				t.Errorf("%d bytes of input allocated %d MiB", len(test.document), cost>>20)
			}
		})
	}
}
