package records

import (
	"bytes"
	"testing"
)

func TestConsentOutlastsACopyOf050(t *testing.T) {
	var own, dropped Guest
	own.Spec.Protection.AllowUnencrypted = true
	if !own.NewerThan(dropped) || dropped.NewerThan(own) {
		t.Error("the copy with allow_unencrypted does not win")
	}
	if !bytes.Equal(own.specHash(), dropped.specHash()) {
		t.Error("a takeover by a host of 0.5.0 would seem to have missed a change")
	}
}
