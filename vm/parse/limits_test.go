package parse

import (
	"fmt"
	"testing"
)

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
	if err := UnmarshalUntrustedYAML([]byte(document), &unmarshalled); err != nil {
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
		_ = UnmarshalUntrustedYAML(data, new(sample)) // must not panic
		if err := DecodeYAML(data, new(sample), ErrorHints{}); err != nil && len(err.Error()) > 10_000 {
			t.Errorf("the error message is %d bytes long", len(err.Error()))
		}
	})
}
