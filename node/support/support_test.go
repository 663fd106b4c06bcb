package support

import (
	"encoding/json"
	"strings"
	"testing"
)

func TestReportHasNoSecrets(t *testing.T) {
	const known = `s3cr"et<`
	report := Report{"log.txt": "fence failed: " + known + "\nGET https://anna:s3cr@example.org/image\n"}
	spec := map[string]any{"name": "till", "reason": known, "append": "s3cr", "cloud_init": map[string]string{"user_data": "s3cr"}}
	report.AddJSON("spec.json", []any{spec}, nil)
	report.Redact([]string{known, ""})
	all := report["log.txt"] + report["spec.json"]
	if strings.Contains(all, "s3cr") || !strings.Contains(all, "till") || !json.Valid([]byte(report["spec.json"])) {
		t.Error(all)
	}
}

func TestJournalHasNoRequestFields(t *testing.T) {
	got := withoutRequestFields("root: POST /v1/vms: description=\"PIN 4711\" event=requested\ntill started\n")
	if got != "root: POST /v1/vms (omitted)\ntill started\n" {
		t.Errorf("got %q", got)
	}
}

func TestReportHasNoFreeText(t *testing.T) {
	report := Report{}
	report.AddJSON("all.json", []map[string]any{
		{
			"message": `the call of root was refused: POST /v1/vms: name=till; ssh key "PIN 4711" is not valid`,
			"detail":  map[string]string{"changes": "labels.pin=4711", "code": "usage"},
		},
		{"labels": map[string]string{"pin": "4711"}},
	}, nil)
	if got := report["all.json"]; strings.Contains(got, "4711") || !strings.Contains(got, "refused: POST /v1/vms") || !strings.Contains(got, "usage") {
		t.Error(got)
	}
}
