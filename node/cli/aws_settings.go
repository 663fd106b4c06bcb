package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"vmctl/vm/parse"
)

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
	return awsSettings{}, errors.New("the access key of the bucket is missing: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or give --profile NAME or --credentials FILE")
}

func (p awsProfile) hasKey() bool { return p["aws_access_key_id"]+p["aws_secret_access_key"] != "" }

// loadProfile returns the selected profile's name and its sections of the credentials file and the
// config file.
func (o awsOptions) loadProfile() (name string, credentials, config awsProfile, err error) {
	requested := cmp.Or(o.Profile, o.Getenv("AWS_PROFILE"), o.Getenv("AWS_DEFAULT_PROFILE"))
	name = cmp.Or(requested, "default")
	path := o.expandHome(cmp.Or(o.File, o.Getenv("AWS_SHARED_CREDENTIALS_FILE"), "~/.aws/credentials"))
	all, err := readAWSProfiles(path, false)
	if err != nil && (o.File != "" || !errors.Is(err, fs.ErrNotExist)) {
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
	if err != nil && !errors.Is(err, fs.ErrNotExist) && o.File == "" {
		return "", nil, nil, fmt.Errorf("read the AWS config file: %w", err)
	}
	if all[name] == nil && (o.File != "" || requested != "" && configs[name] == nil) {
		known := slices.Collect(maps.Keys(all))
		if o.File == "" {
			known, path = slices.AppendSeq(known, maps.Keys(configs)), path+" or "+configPath
		}
		slices.Sort(known)
		known = slices.DeleteFunc(slices.Compact(known), func(name string) bool { return name == unnamedProfile })
		return "", nil, nil, fmt.Errorf("there is no profile %q in %s: choose one with --profile (found: %s)", name, path, cmp.Or(strings.Join(known, ", "), "none"))
	}
	return name, all[name], configs[name], nil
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
