package site_test

import _ "vmctl/node/nodetest" // for package agenttest
