package apply

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
)

func loadText(text string) (*Desired, error) {
	return Load([]string{"site.yaml"}, func(string) ([]byte, error) { return []byte(text), nil })
}

func TestOnlyTheGivenKeysAreManaged(t *testing.T) {
	const text = "# tills\n---\nname: 007\nstate: running\nautostart: false\nlabels: {version: 1.10, 24: yes}\nlimits:\n---\n"
	want := fields{"name": "007", "autostart": false, "labels": fields{"version": "1.10", "24": "yes"}}
	for _, saved := range []string{text, "\ufeff" + strings.ReplaceAll(text, "\n", "\r\n")} {
		desired, err := loadText(saved)
		if err != nil {
			t.Fatal(err)
		}
		if got := desired.guests[0].fields; len(desired.guests) != 1 || !reflect.DeepEqual(got, want) {
			t.Errorf("got %#v", got)
		}
	}
}

func FuzzLoad(f *testing.F) {
	for text, want := range map[string]string{
		"name: a\n---\nname: b\nmemroy: 1G": `"memory"`, "kind: pool\nname: a\nlocaton: x": `"location"`,
		"kind: vm": "use guest, pool", "kind: pool": "has no name",
		"kind: pool\nname: a\nstate: running": "present, absent", "- name: a": "a mapping", "# nothing": "no document", "name: a\n---\nname: a": "also in",
	} {
		f.Add(text)
		if _, err := loadText(text); !strings.Contains(fmt.Sprint(err), want) {
			f.Errorf("%q: got %v, want %s", text, err, want)
		}
	}
	f.Fuzz(func(t *testing.T, text string) {
		if desired, err := loadText(text); err == nil && len(desired.fileOf) == 0 {
			t.Error("a file without documents was accepted")
		}
	})
}
