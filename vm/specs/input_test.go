package specs

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
)

func TestSpecIsReadAsItWasMeant(t *testing.T) {
	for written, meant := range map[string]string{
		`nics: [{vlan: 010}, {vlan: "0100"}, {vlan: 09}]`:          "nics: [{vlan: 10}, {vlan: 100}, {vlan: 9}]",
		"{cpus: 2.0, limits: {cpu: 010}, memory: 010M}":            "{cpus: 2, limits: {cpu: 10}, memory: 10M}",
		"{\n\t\"description\": \"\\ud83d\\uded2 1\\/2 \u2028\"\n}": `description: "🛒 1/2 \u2028"`,
		"---\n\ufeffname: a":                                           "name: a",
		"%YAML 1.2\n--- # till\nname: a\n...\n---\n":                   "name: a",
		"<<: [{recovery: {settle_seconds: 2m}, cpus: 3}, {cpus: 4}]\n": "{recovery: {settle_seconds: 120}, cpus: 3}",
		"{description: &n 010, cpus: *n, <<: {cpus: 1}}":               "{description: '010', cpus: 10}",
	} {
		got, err := ParseSpec([]byte(written))
		if want, wantErr := ParseSpec([]byte(meant)); err != nil || wantErr != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%q: got %+v (%v, %v), want %q", written, got, err, wantErr, meant)
		}
	}
	for written, refusal := range map[string]string{
		"cloud_init: {password: !secret till}": "tags such as", "Memory: 1G": `mean "memory"`,
		"cpus: 1.5": `cpus: "1.5" is not a whole`, "cpus: 0x10": `cpus: "0x10"`, "cpus: 1_0": `cpus: "1_0"`, "cpus: 1e30": "too large",
		"nics:\n- bridge: br0\n  vlan:\n": "line 3: vlan has no value",
		"limits: {cpu: .nan}":             `cpu: ".nan"`, "<<: {protecton: {level: resume}}": `unknown field "protecton"`, "<<: {cpus: 0}": "more than 0",
		"{\"name\": \"a\"}\n{\"name\": \"b\"}": "line 2: a second", "# a\n---\n{\"name\": \"a\",\n\"name\": \"b\"}": "line 4: mapping key",
	} {
		if _, err := ParseSpec([]byte(written)); !strings.Contains(fmt.Sprint(err), refusal) {
			t.Errorf("%q: got %v, want %q", written, err, refusal)
		}
	}
}

func TestEqualDiskPathsAreOneDisk(t *testing.T) {
	var problems Problems
	Spec{Disks: []Disk{{Name: "a", Path: "/srv/a", Format: FormatRaw}, {Name: "b", Path: "/srv//./a", Format: FormatRaw}}}.checkDisks(&problems)
	if len(problems) != 1 {
		t.Errorf("the problems are %q", problems)
	}
}
