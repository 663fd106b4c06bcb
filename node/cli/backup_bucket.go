package cli

import (
	"cmp"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"vmctl/node/api"
	"vmctl/vm/parse"
)

// addBucketSettings adds the access key, region, endpoint and CA of an S3 bucket to options. The
// command must look them up, because the agents that connect to the bucket cannot see this user's
// environment or files.
func addBucketSettings(c *cli.Context, options *api.BackupTargetOptions) error {
	err := resolveBucket(awsOptions{
		File: c.String("credentials"), Profile: c.String("profile"), Region: c.String("region"), CAFile: c.String("ca-file"), Getenv: os.Getenv,
	}, options)
	if err != nil {
		return usageErrorf(c, "%v", err)
	}
	return nil
}

func resolveBucket(from awsOptions, options *api.BackupTargetOptions) error {
	s, err := resolveAWSSettings(from)
	if err != nil {
		return err
	}
	options.AccessKey, options.SecretKey, options.SessionToken, options.Region = s.AccessKey, s.SecretKey, s.SessionToken, s.Region
	if path, ok := strings.CutPrefix(options.URL, "s3://"); ok { // s3://BUCKET, as in the AWS CLI, names no endpoint, so add one
		options.URL = "s3:" + strings.TrimRight(cmp.Or(s.Endpoint, awsEndpoint(s.Region)), "/") + "/" + path
	}
	if s.CAFile != "" && !strings.HasPrefix(options.URL, "s3:http://") {
		if options.CA, err = readCA(s.CAFile); err != nil {
			return fmt.Errorf("read the bucket's CA file: %w", err)
		}
	}
	return nil
}

func awsEndpoint(region string) string {
	switch {
	case region == "":
		return "https://s3.amazonaws.com"
	case strings.HasPrefix(region, "cn-"):
		return "https://s3." + region + ".amazonaws.com.cn"
	}
	return "https://s3." + region + ".amazonaws.com"
}

// readCA returns the certificates in a PEM file and drops any private keys. If the file exceeds the
// API's size limit, readCA also drops the certificates that this host already trusts.
func readCA(path string) (string, error) {
	data, err := parse.ReadTextFile(path)
	if err != nil {
		return "", err
	}
	var certificates []*x509.Certificate
	for block, rest := pem.Decode(data); block != nil; block, rest = pem.Decode(rest) {
		if certificate, err := x509.ParseCertificate(block.Bytes); err == nil {
			certificates = append(certificates, certificate)
		}
	}
	if len(certificates) == 0 {
		return "", fmt.Errorf("%s contains no PEM certificate", path)
	}
	if len(data) > api.MostCA {
		certificates = slices.DeleteFunc(certificates, func(c *x509.Certificate) bool {
			_, err := c.Verify(x509.VerifyOptions{CurrentTime: c.NotBefore, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}})
			return err == nil
		})
	}
	var bundle []byte
	for _, c := range certificates {
		bundle = append(bundle, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Raw})...)
	}
	return string(bundle), nil
}

// awsProfile holds the settings of one AWS profile, keyed by lower-case name.
type awsProfile map[string]string

// unnamedProfile is the profile that holds the lines before the first section header, as in a file
// of shell variables.
const unnamedProfile = ""

// parseAWSProfiles parses an AWS credentials file, or a config file if isConfig is set. In a config
// file, only the sections "[default]" and "[profile NAME]" are profiles.
func parseAWSProfiles(text string, isConfig bool) map[string]awsProfile {
	profiles := map[string]awsProfile{}
	name, isProfile := unnamedProfile, !isConfig
	nestedBelow := -1 // indentation of the last key without a value, such as "s3 ="; lines indented further are skipped
	for raw := range strings.Lines(text) {
		line := strings.TrimSpace(raw)
		indent := len(raw) - len(strings.TrimLeft(raw, " \t"))
		if line == "" || line[0] == '#' || line[0] == ';' || nestedBelow >= 0 && indent > nestedBelow {
			continue
		}
		nestedBelow = -1
		if line[0] == '[' {
			if name, isProfile = parseAWSSection(line, isConfig); isProfile && profiles[name] == nil {
				profiles[name] = awsProfile{}
			}
			continue
		}
		line = strings.TrimPrefix(line, "export ")
		i := strings.IndexAny(line, "=:")
		if i < 0 {
			continue
		}
		key, value := strings.ToLower(strings.TrimSpace(line[:i])), strings.TrimSpace(line[i+1:])
		if value == "" {
			nestedBelow = indent
		}
		if isProfile {
			if profiles[name] == nil {
				profiles[name] = awsProfile{}
			}
			profiles[name][key] = strings.Trim(value, `"'`)
		}
	}
	return profiles
}

// parseAWSSection returns the name in a section header and reports whether the section is a
// profile.
func parseAWSSection(line string, isConfig bool) (string, bool) {
	header, _, closed := strings.Cut(line[1:], "]")
	words := strings.Fields(header)
	switch {
	case !closed || len(words) == 0:
		return "", false
	case len(words) > 1 && words[0] == "profile":
		name := strings.Trim(strings.Join(words[1:], " "), `"'`)
		return name, name != unnamedProfile
	case len(words) > 1 && (words[0] == "sso-session" || words[0] == "services"):
		return "", false
	}
	name := strings.Join(words, " ")
	return name, !isConfig || name == "default"
}

// awsOptions holds the S3 settings given on the command line. They take precedence over all other
// sources.
type awsOptions struct {
	File    string // credentials file; overrides the environment's key and ~/.aws/credentials
	Profile string
	Region  string
	CAFile  string
	Getenv  func(string) string
}

// awsSettings holds the resolved settings needed to open a bucket.
type awsSettings struct {
	AccessKey, SecretKey, SessionToken string
	Region, CAFile, Endpoint           string
}

// resolveAWSSettings combines the options, the environment and the AWS profiles. The access key ID,
// secret key and session token always come from the same source.
func resolveAWSSettings(o awsOptions) (awsSettings, error) {
	env := awsProfile{}
	for _, name := range []string{"aws_access_key_id", "aws_secret_access_key", "aws_session_token", "aws_security_token"} {
		env[name] = o.Getenv(strings.ToUpper(name))
	}
	fromEnv := o.File == "" && o.Profile == "" && env.hasKey()
	name, credentials, config, err := o.loadProfile()
	if err != nil && !fromEnv { // errors in ~/.aws do not matter if the access key comes from the environment
		return awsSettings{}, err
	}
	key, source := credentials, fmt.Sprintf("profile %q", name)
	switch {
	case fromEnv:
		key, source = env, "the environment"
	case !credentials.hasKey() && o.File == "":
		key = config
	}
	setting := func(names ...string) string {
		for _, p := range []awsProfile{credentials, config} {
			for _, name := range names {
				if p[name] != "" {
					return p[name]
				}
			}
		}
		return ""
	}
	s := awsSettings{
		AccessKey: key["aws_access_key_id"], SecretKey: key["aws_secret_access_key"], SessionToken: cmp.Or(key["aws_session_token"], key["aws_security_token"]),
		Region:   cmp.Or(o.Region, o.Getenv("AWS_REGION"), o.Getenv("AWS_DEFAULT_REGION"), setting("aws_region", "region", "aws_default_region")),
		CAFile:   o.expandHome(cmp.Or(o.CAFile, o.Getenv("AWS_CA_BUNDLE"), setting("ca_bundle", "aws_ca_bundle"))),
		Endpoint: cmp.Or(o.Getenv("AWS_ENDPOINT_URL_S3"), o.Getenv("AWS_ENDPOINT_URL"), setting("aws_endpoint_url_s3", "aws_endpoint_url", "endpoint_url")),
	}
	complete := s.AccessKey != "" && s.SecretKey != ""
	for _, method := range []string{"role_arn", "sso_session", "sso_start_url", "credential_process"} {
		// vmctl cannot assume an IAM role. A profile with role_arn is refused even if it has an
		// access key, because that key serves only to assume the role.
		if !fromEnv && setting(method) != "" && (!complete || method == "role_arn" && (o.File == "" || credentials[method] != "")) {
			return awsSettings{}, fmt.Errorf("%s gets its access key by %s, which vmctl does not support: use a key that does not expire, "+
				"or pass the output of `aws configure export-credentials --format env` with --credentials FILE", source, method)
		}
	}
	switch {
	case complete:
		return s, nil
	case o.File != "" && name == unnamedProfile:
		return awsSettings{}, fmt.Errorf("--credentials: %s has no lines with aws_access_key_id and aws_secret_access_key", o.File)
	case o.File != "":
		return awsSettings{}, fmt.Errorf("--credentials: %s of %s has no lines with aws_access_key_id and aws_secret_access_key", source, o.File)
	case key.hasKey() || o.Profile != "":
		return awsSettings{}, fmt.Errorf("%s lacks AWS_ACCESS_KEY_ID or AWS_SECRET_ACCESS_KEY", source)
	}
	return awsSettings{}, errors.New("the access key of the bucket is missing: " +
		"set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give --profile NAME or --credentials FILE")
}

func (p awsProfile) hasKey() bool { return p["aws_access_key_id"]+p["aws_secret_access_key"] != "" }

// loadProfile returns the selected profile's name and its sections of the credentials file and the
// config file.
func (o awsOptions) loadProfile() (name string, credentials, config awsProfile, err error) {
	requested := cmp.Or(o.Profile, o.Getenv("AWS_PROFILE"), o.Getenv("AWS_DEFAULT_PROFILE"))
	name = cmp.Or(requested, "default")
	path := o.expandHome(cmp.Or(o.File, o.Getenv("AWS_SHARED_CREDENTIALS_FILE"), "~/.aws/credentials"))
	all, err := readAWSProfiles(path, false)
	if err != nil && (o.File != "" || !holdsNothing(err)) {
		return "", nil, nil, fmt.Errorf("read the credentials: %w", err)
	}
	if o.File != "" && o.Profile == "" && all[name] == nil {
		if all[unnamedProfile].hasKey() || len(all) == 0 || len(all) == 1 && all[unnamedProfile] != nil {
			return unnamedProfile, all[unnamedProfile], nil, nil
		}
		if requested == "" && len(all) == 1 { // use the file's only profile
			name = slices.Collect(maps.Keys(all))[0]
		}
	}
	configPath := o.expandHome(cmp.Or(o.Getenv("AWS_CONFIG_FILE"), "~/.aws/config"))
	configs, err := readAWSProfiles(configPath, true)
	if err != nil && !holdsNothing(err) && o.File == "" {
		return "", nil, nil, fmt.Errorf("read the AWS config file: %w", err)
	}
	if all[name] == nil && (o.File != "" || requested != "" && configs[name] == nil) {
		known := slices.Collect(maps.Keys(all))
		if o.File == "" {
			known, path = slices.AppendSeq(known, maps.Keys(configs)), path+" or "+configPath
		}
		slices.Sort(known)
		known = slices.DeleteFunc(slices.Compact(known), func(name string) bool { return name == unnamedProfile })
		return "", nil, nil, fmt.Errorf("there is no profile %q in %s: choose one with --profile (found: %s)",
			name, path, cmp.Or(strings.Join(known, ", "), "none"))
	}
	return name, all[name], configs[name], nil
}

// holdsNothing reports whether a file could not be read because it is missing or empty.
func holdsNothing(err error) bool {
	return errors.Is(err, fs.ErrNotExist) || errors.Is(err, parse.ErrEmptyFile)
}

func readAWSProfiles(path string, isConfig bool) (map[string]awsProfile, error) {
	data, err := parse.ReadTextFile(path)
	if err != nil {
		return nil, err
	}
	return parseAWSProfiles(string(data), isConfig), nil
}

func (o awsOptions) expandHome(path string) string {
	if rest, ok := strings.CutPrefix(path, "~/"); ok {
		return filepath.Join(cmp.Or(o.Getenv("HOME"), "/root"), rest)
	}
	return path
}
