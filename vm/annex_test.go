package vm

import (
	"bytes"
	"reflect"
	"testing"

	"vmctl/vm/host"
)

const bareState = "QEVM\x00\x00\x00\x03\x00"

var someAnnex = annex{
	CPU:   host.CPUID{Vendor: "GenuineIntel", Words: []host.CPUIDFeatureWord{{EAX: 1, Register: "ECX", Features: 5}}},
	SynIC: map[string][]byte{"synic-0-msg-page": bytes.Repeat([]byte{7}, 4096)},
}

func TestAnnex(t *testing.T) {
	state, err := someAnnex.addTo([]byte(bareState))
	if err != nil {
		t.Fatal(err)
	}
	if rest, got, err := cutAnnex(state); err != nil || string(rest) != bareState || !reflect.DeepEqual(got, someAnnex) {
		t.Errorf("got %q and %+v: %v", rest, got.CPU, err)
	}
	if rest, got, err := cutAnnex([]byte(bareState)); err != nil || string(rest) != bareState || got.CPU.Words != nil {
		t.Errorf("a state saved by release 0.2.0 yields %q and %+v: %v", rest, got, err)
	}
	if _, _, err := cutAnnex(state[:len(state)/2]); err == nil {
		t.Error("a truncated annex is accepted")
	}
	if state, err = (annex{SynIC: map[string][]byte{"system.flash0": make([]byte, 4096)}}).addTo([]byte(bareState)); err == nil {
		_, _, err = cutAnnex(state)
	}
	if err != errAnnex {
		t.Errorf("an annex that names another RAM block: %v", err)
	}
}

func FuzzAnnex(f *testing.F) {
	state, _ := annex{CPU: someAnnex.CPU}.addTo([]byte(bareState))
	f.Add(state)
	f.Fuzz(func(t *testing.T, state []byte) {
		if rest, _, err := cutAnnex(state); err == nil && len(rest) > len(state) {
			t.Errorf("%d bytes became %d", len(state), len(rest))
		}
	})
}
