package records

import (
	"testing"

	"vmctl/vm/specs"
)

func withArguments(version uint64, arguments string) Guest {
	return Guest{Spec: specs.Spec{Append: arguments}, Version: version, IsFromEncrypted: true}
}

func TestWithheldCopyIsNotSentAgain(t *testing.T) {
	whole := withArguments(1, "key=1")
	withheld := whole.ToStore(nil, false)
	if withheld.Spec.Append == whole.Spec.Append || VersionOf(withheld) != VersionOf(whole) {
		t.Errorf("the copy is %+v", withheld)
	}
	if again := whole.ToStore(&withheld, false); again.NewerThan(withheld) {
		t.Error("the same record is stored again")
	}
}

// A partner may hear of a change only from a node that lacks the secrets.
func TestRelayedCopyCostsThePartnerNoSecret(t *testing.T) {
	stored, next := withArguments(1, "key=1"), withArguments(2, "key=2")
	relayed := next.ToStore(nil, false).ToStore(&stored, true)
	if relayed.Version != 2 || relayed.Spec.Append != "key=1" || relayed.LacksSecrets {
		t.Errorf("the partner has %+v", relayed)
	}

	complete := next.ToStore(&relayed, true)
	if !VersionOf(next).NewerThan(VersionOf(relayed)) || !complete.NewerThan(relayed) || complete.Spec.Append != "key=2" {
		t.Errorf("the complete record does not replace %+v", relayed)
	}
}
