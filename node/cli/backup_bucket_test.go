package cli

import (
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"vmctl/node/api"
)

// withoutAWS hides the AWS settings of the user who runs the test, and returns an empty home
// directory.
func withoutAWS(t *testing.T) string {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
	home := t.TempDir()
	t.Setenv("HOME", home)
	return home
}

// TestBucketSettingsReachTheAgent checks that the request carries all bucket settings, because the
// agent cannot see the user's environment or files.
func TestBucketSettingsReachTheAgent(t *testing.T) {
	server := httptest.NewTLSServer(nil)
	server.Close()
	certificate := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	ca := filepath.Join(withoutAWS(t), "ca.pem")
	if err := os.WriteFile(ca, append(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: []byte("private")}), certificate...), 0o600); err != nil {
		t.Fatal(err)
	}
	for name, value := range map[string]string{
		"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_SESSION_TOKEN": "token", "AWS_DEFAULT_REGION": "eu-west-3",
		"AWS_CA_BUNDLE": ca, "AWS_ENDPOINT_URL": "https://s3.example.com/",
	} {
		t.Setenv(name, value)
	}
	a := startFakeAgent(t, api.BackupTarget{Name: "cloud"})
	if code, _, stderr := run("", "backup", "target", "add", "cloud", "s3://bucket/site"); code != 0 {
		t.Fatal(stderr)
	}
	want := api.BackupTargetOptions{
		Name: "cloud", URL: "s3:https://s3.example.com/bucket/site",
		AccessKey: "id", SecretKey: "secret", SessionToken: "token", Region: "eu-west-3", CA: certificate,
	}
	var got api.BackupTargetOptions
	if err := json.Unmarshal([]byte(a.body), &got); err != nil || got != want {
		t.Errorf("the agent got %+v, %v", got, err)
	}
}

var awsTestFiles = map[string]string{
	".aws/credentials": "[default]\naws_access_key_id = D\naws_secret_access_key = d\n\n; a comment\n" +
		"[site] # shop\r\nAWS_ACCESS_KEY_ID=S\r\naws_secret_access_key: s=+/\r\n" +
		"aws_session_token = t==\r\n[half]\naws_access_key_id = H\n[last]\naws_access_key_id = L\naws_secret_access_key = hunter2\n",
	".aws/config": "[default]\nregion = r-default\n[profile site]\ns3 =\n  region = nested\nregion = r-site\nca_bundle = /site.pem\n" +
		"[last]\nregion = not-a-profile\n" +
		"[profile \"in config\"]\naws_access_key_id = C\naws_secret_access_key = c\n" +
		"[profile role]\nrole_arn = arn:aws:iam::1:role/x\ncredential_source = Ec2InstanceMetadata\n" +
		"[profile process]\ncredential_process = /bin/false\n[sso-session x]\nregion = sso\n",
	"shell": "export AWS_ACCESS_KEY_ID=F\nexport AWS_SECRET_ACCESS_KEY=\"f\"\nexport AWS_SESSION_TOKEN='u'\nAWS_DEFAULT_REGION=r-shell\n",
	"one":   "[only]\naws_access_key_id = O\naws_secret_access_key = o\n",
	"two":   "[a]\naws_access_key_id = A\naws_secret_access_key = hunter2\n[b]\naws_access_key_id = B\naws_secret_access_key = b\n",
}

func TestResolveAWSSettings(t *testing.T) {
	home := t.TempDir()
	for name, text := range awsTestFiles {
		path := filepath.Join(home, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	const key = "AWS_ACCESS_KEY_ID=E AWS_SECRET_ACCESS_KEY=e "
	for _, test := range []struct {
		env     string
		options awsOptions
		want    string // key, secret, token, region and CA, or a substring of the error
	}{
		{"", awsOptions{}, "D|d||r-default|"},
		{"", awsOptions{File: "~/.aws/credentials"}, "D|d||r-default|"},
		{"AWS_PROFILE=site", awsOptions{}, "S|s=+/|t==|r-site|/site.pem"},
		{"AWS_PROFILE=site", awsOptions{File: "~/.aws/credentials"}, "S|s=+/|t==|r-site|/site.pem"},
		{"AWS_PROFILE=site", awsOptions{Profile: "last"}, "L|hunter2|||"},
		{"", awsOptions{Profile: "in config"}, "C|c|||"},
		{key + "AWS_PROFILE=site", awsOptions{}, "E|e||r-site|/site.pem"},
		{key + "AWS_SESSION_TOKEN=v", awsOptions{}, "E|e|v|r-default|"},
		{key + "AWS_SESSION_TOKEN=v", awsOptions{Profile: "default"}, "D|d||r-default|"},
		{key + "AWS_SESSION_TOKEN=v", awsOptions{File: "~/one"}, "O|o|||"},
		{"AWS_REGION=r1 AWS_DEFAULT_REGION=r2 AWS_CA_BUNDLE=/env.pem", awsOptions{Profile: "site"}, "S|s=+/|t==|r1|/env.pem"},
		{"AWS_REGION= AWS_DEFAULT_REGION=r2", awsOptions{}, "D|d||r2|"},
		{"AWS_REGION=r1 AWS_CA_BUNDLE=/env.pem", awsOptions{Region: "r0", CAFile: "/flag.pem"}, "D|d||r0|/flag.pem"},
		{"AWS_PROFILE=site", awsOptions{File: "~/shell"}, "F|f|u|r-shell|"},
		{"AWS_SHARED_CREDENTIALS_FILE=~/two AWS_CONFIG_FILE=~/none AWS_PROFILE=b", awsOptions{}, "B|b|||"},
		{"", awsOptions{File: "~/two"}, "--profile (found: a, b)"},
		{"AWS_PROFILE=typo", awsOptions{File: "~/one"}, `no profile "typo"`},
		{"", awsOptions{Profile: "typo"}, `no profile "typo"`},
		{"", awsOptions{Profile: "half"}, "lacks"},
		{"AWS_ACCESS_KEY_ID=E", awsOptions{}, "the environment lacks"},
		{"", awsOptions{Profile: "role"}, "by role_arn"},
		{"", awsOptions{Profile: "process"}, "by credential_process"},
		{"HOME=" + t.TempDir(), awsOptions{}, "is missing"},
	} {
		env := map[string]string{"HOME": home}
		for variable := range strings.FieldsSeq(test.env) {
			name, value, _ := strings.Cut(variable, "=")
			env[name] = value
		}
		test.options.Getenv = func(name string) string { return env[name] }
		s, err := resolveAWSSettings(test.options)
		got := strings.Join([]string{s.AccessKey, s.SecretKey, s.SessionToken, s.Region, s.CAFile}, "|")
		message := fmt.Sprint(err)
		if err == nil && got != test.want || err != nil && (!strings.Contains(message, test.want) || strings.Contains(message, "hunter2")) {
			t.Errorf("%s %+v: %s, %v; want %s", test.env, test.options, got, err, test.want)
		}
	}
}

// FuzzParse checks that no preceding text can change the key that a profile sets.
func FuzzParse(f *testing.F) {
	for _, text := range awsTestFiles {
		f.Add(text, false)
		f.Add(text, true)
	}
	f.Fuzz(func(t *testing.T, text string, config bool) {
		if got := parseAWSProfiles(text+"\n[profile mine]\naws_access_key_id = M\n", config)["mine"]["aws_access_key_id"]; got != "M" {
			t.Errorf("the key is %q", got)
		}
	})
}
