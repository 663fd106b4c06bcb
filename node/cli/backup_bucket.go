package cli

import (
	"cmp"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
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
	err := resolveBucket(awsOptions{File: c.String("credentials"), Profile: c.String("profile"), Region: c.String("region"), CAFile: c.String("ca-file"), Getenv: os.Getenv}, options)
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
