package support

import (
	"encoding/json"
	"strings"
	"testing"
)

func TestReportHasNoSecrets(t *testing.T) {
	const known = `s3cr"et<`
	report := Report{"log.txt": "fence failed: " + known + "\nGET https://anna:s3cr@example.org/image\n"}
	report.AddJSON("spec.json", []any{map[string]any{"name": "till", "reason": known, "append": "s3cr", "cloud_init": map[string]string{"user_data": "s3cr"}}}, nil)
	report.Redact([]string{known, ""})
	if all := report["log.txt"] + report["spec.json"]; strings.Contains(all, "s3cr") || !strings.Contains(all, "till") || !json.Valid([]byte(report["spec.json"])) {
		t.Error(all)
	}
}

func TestJournalHasNoRequestFields(t *testing.T) {
	got := withoutRequestFields([]byte("root: POST /v1/vms: description=\"PIN 4711\" event=requested\ntill started\n"))
	if string(got) != "root: POST /v1/vms (omitted)\ntill started\n" {
		t.Errorf("got %q", got)
	}
}
