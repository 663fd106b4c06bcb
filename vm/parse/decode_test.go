package parse

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestDuration(t *testing.T) {
	for text, want := range map[string]time.Duration{
		"120": 2 * time.Minute, "0.5": 500 * time.Millisecond, "0": 0, "7d": 7 * day, "1d12h": 36 * time.Hour, "1.5d": 36 * time.Hour,
		"500ms": 500 * time.Millisecond, " 5m ": 5 * time.Minute, "-3s": -3 * time.Second,
	} {
		if got, err := Duration(text); err != nil || got != want {
			t.Errorf("%q: %v, %v; want %v", text, got, err, want)
		}
	}
	for _, text := range []string{"", "d", "soon", "5 months", "1d-2h", "NaN", "inf", "1e30", "200000d", "3x"} {
		if got, err := Duration(text); err == nil || !strings.Contains(err.Error(), "is not a time such as") {
			t.Errorf("%q: %v, %v", text, got, err)
		}
	}
}

type part struct {
	Wait time.Duration     `yaml:"wait"`
	More map[string]string `yaml:"more"`
}

type whole struct {
	Name  string `yaml:"name"`
	Count int    `yaml:"count"`
	On    *bool  `yaml:"on-start"`
	Part  *part  `yaml:"part"`
	Parts []part `yaml:"parts"`
	Kept  string `yaml:"-"`
}

func TestDecode(t *testing.T) {
	w := whole{Name: "as it was"}
	err := DecodeYAML([]byte("---\ncount: \"2\"\non-start: yes\npart: {wait: 120, more: {a: 1}}\nparts: [&x {wait: 7d}, *x]\n"), &w, ErrorHints{})
	if err != nil || w.Name != "as it was" || w.Count != 2 || !*w.On ||
		w.Part.Wait != 2*time.Minute || w.Part.More["a"] != "1" || len(w.Parts) != 2 || w.Parts[1].Wait != 7*day {
		t.Errorf("%+v, %v", w, err)
	}
	if err := DecodeYAML([]byte("name: a\n---\n\ufeff"), &w, ErrorHints{}); err != nil || w.Name != "a" {
		t.Errorf("a file that was joined with an empty one from Notepad: %+v, %v", w, err)
	}
	if err := DecodeYAML(nil, &w, ErrorHints{}); !errors.Is(err, ErrEmpty) {
		t.Errorf("empty: %v", err)
	}
}

// TestDecodeRejects checks that an invalid file is rejected as a whole, with every problem
// reported.
func TestDecodeRejects(t *testing.T) {
	for file, want := range map[string]string{
		" name: a\ncount: 2\n":            "line 2: the file continues after the end of the document",
		"name: a\n...\ncount: 2\n":        "line 3: a second YAML document",
		"name: a\n---\ncount: 2\n":        "line 3: a second YAML document",
		"name: [\n":                       "line 1 or above: did not find expected node content; a [ or { is not closed",
		"name: a\n count: 2\n":            "line 2: mapping values are not allowed in this context; the usual causes are uneven indentation",
		"# x\n\tname: a\n":                "line 2: found a tab character where an indentation space is expected; the usual causes are uneven indentation, a tab",
		"name: a\n# k\xfcche\n":           `line 2: "# k\xfcche" is not UTF-8`,
		"name:a\n":                        "line 1: `name:a`: a thing is expected here",
		"name: a\ncount:2\n":              "line 2 or below: could not find expected ':'",
		"name:\u00a0a\ncount: 2\n":        "no ordinary space after a colon",
		"n\x00a\x00m\x00e\x00":            "UTF-16 without a byte order mark",
		"nmae: a\n":                       `line 1: unknown field "nmae" of a thing; did you mean "name"?`,
		"on_start: yes\n":                 `did you mean "on-start"?`,
		"part: {weight: 3}\n":             `unknown field "weight" of ; it has more, wait`,
		"wait: 3\n":                       `unknown field "wait" of a thing`,
		"Kept: x\n":                       `unknown field "Kept"`,
		"zzz: x\n":                        `unknown field "zzz" of a thing`,
		"part: {wait: soon}\ncount: many": "line 1: wait: \"soon\" is not a time such as 30s, 5m, 12h or 7d\n  line 2: count: \"many\" is not a whole number",
		"name: a\nname: b\n":              "already defined",
		"[1]":                             "line 1: a thing is expected here",
	} {
		var w whole
		hints := ErrorHints{StructNames: map[string]string{"whole": "a thing"}, ExpectedValueByType: map[string]string{"parse.whole": "a thing"}}
		err := DecodeYAML([]byte(file), &w, hints)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v; want %s", file, err, want)
		}
	}
}

func TestSyntaxErrorBlamesNoValidLine(t *testing.T) {
	const valid = "name: web\nnics:\n  - type: user\n    forward:\n      - tcp:127.0.0.1:8080:80\n"
	for file, want := range map[string]string{
		valid + " memory: 32M\n":                          "line 6: did not find expected key",
		"name: a\n---\n" + valid + "memory: a: b\n":       "line 8: mapping values are not allowed",
		"script: |\n  make\n  \tall\n  a:b\nname: a: b\n": "line 5: mapping values are not allowed",
		"# küche\ntags: [a, b\n\n" + valid:                "line 2 or below: did not find expected ',' or ']'; the usual causes are a missing comma",
		valid + "---\nüber: {a: b\n\n# end\n":             "line 7 or below: did not find expected ',' or '}'",
		valid + "tags: [a,\n\n\n":                         "line 6 or above: did not find expected node content",
		valid + "tags: [\"a\" b]\n":                       "line 6: did not find expected ',' or ']'",
	} {
		err := DecodeYAML([]byte(file), new(whole), ErrorHints{})
		if err == nil || !strings.HasPrefix(err.Error(), want) {
			t.Errorf("%q: %v; want %s", file, err, want)
		}
	}
}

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

type sample struct {
	Name  string            `yaml:"name"`
	Words []string          `yaml:"words"`
	Tags  map[string]string `yaml:"tags"`
	Parts []sample          `yaml:"parts"`
}

func TestAliasesAndMergesAreRead(t *testing.T) {
	const document = "parts:\n- &a {name: x, words: [y]}\n- {<<: *a, name: z}\n- *a\n"
	var read, unmarshalled sample
	if err := DecodeYAML([]byte(document), &read, ErrorHints{}); err != nil {
		t.Fatal(err)
	}
	if tree, err := OnlyDocument([]byte(document)); err != nil || tree.Root().Decode(&unmarshalled) != nil {
		t.Fatal(err)
	}
	for _, got := range []sample{read, unmarshalled} {
		if text := fmt.Sprint(got.Parts); text != "[{x [y] map[] []} {z [y] map[] []} {x [y] map[] []}]" {
			t.Error(text)
		}
	}
}

func FuzzDecodeIsBounded(f *testing.F) {
	for _, seed := range []string{"", "name: x\nname: y", "parts: &a [{parts: *a}]", "tags: {<<: [{a: b}], c: d}"} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		_ = DecodeJSON(data, new(sample)) // must not panic
		if err := DecodeYAML(data, new(sample), ErrorHints{}); err != nil && len(err.Error()) > 10_000 {
			t.Errorf("the error message is %d bytes long", len(err.Error()))
		}
	})
}
