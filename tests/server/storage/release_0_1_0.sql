-- Server database of foedus 0.1.0 on the heart example: a query, a finished masked run, and a DP-SGD run
-- killed after round 3. The rows of invitations and secure_messages are omitted.
BEGIN TRANSACTION;
CREATE TABLE asked_sites (
        query TEXT NOT NULL REFERENCES queries,
        site TEXT NOT NULL,
        verdict TEXT NOT NULL,
        code TEXT NOT NULL,
        reason TEXT NOT NULL,
        PRIMARY KEY (query, site)
    ) STRICT;
INSERT INTO "asked_sites" VALUES('b30a3bcbf488','cleveland','accepted','','');
INSERT INTO "asked_sites" VALUES('b30a3bcbf488','hungary','accepted','','');
INSERT INTO "asked_sites" VALUES('b30a3bcbf488','switzerland','accepted','','');
INSERT INTO "asked_sites" VALUES('b30a3bcbf488','va-long-beach','accepted','','');
CREATE TABLE deliveries (
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        sender TEXT NOT NULL,
        receiver TEXT NOT NULL,
        sha256 TEXT NOT NULL,
        PRIMARY KEY (run, round, sender, receiver),
        FOREIGN KEY (run, round) REFERENCES rounds
    ) STRICT;
CREATE TABLE events (
        seq INTEGER PRIMARY KEY,
        unix_seconds REAL NOT NULL,
        name TEXT NOT NULL,
        fields TEXT NOT NULL,
        digest TEXT NOT NULL
    ) STRICT;
INSERT INTO "events" VALUES(1,1.79819090545661234856e+09,'operator_added','{"key":"a872c02749dfa46ff48a263a7629467212d0a7dda35dc0f3f4bd8ac10135e320","name":"operator"}','d4847709ccbbe380138e07795e95265a39d475007ddf73668aa5e288a3eaef89');
INSERT INTO "events" VALUES(2,1.79819090739140558248e+09,'site_invited','{"approved":true,"expires":1798194507.39112,"name":"cleveland"}','3aaee340e6fea37e89d5a8b07517299566eb18f7d3185b9a191d4efdc317b91a');
INSERT INTO "events" VALUES(3,1.7981909074421362877e+09,'site_joined','{"key":"e9512b97ca1bceeb06ad9a9c7dbbd0a2584ab0f6499b9ac07527ecd26422a57e","name":"cleveland","origin":"ipv4:127.0.0.1:36682","signing_key":"988ca9ca9774c9e7d8e11ea7c6b1d7a1c4a67f7f1b956eed9f0ee0de13d29d9b","state":"active"}','1bd3f3ec4e139098e335c07e29332ebdd99593c23cf54483f648bd0f032810dc');
INSERT INTO "events" VALUES(4,1.79819090745085978511e+09,'site_certified','{"expires":1798795707.0,"key":"e9512b97ca1bceeb06ad9a9c7dbbd0a2584ab0f6499b9ac07527ecd26422a57e","name":"cleveland"}','01d273ea04b5c0906743e1d1c00ef05703054c271eb6a881c5fbcb109e53abf2');
INSERT INTO "events" VALUES(5,1798190907.49356,'site_invited','{"approved":true,"expires":1798194507.4934342,"name":"hungary"}','f23fcdb5eeeeefa9bd58ac2271f902c62e0a0aa6786333a71c1b28d9b219f6ed');
INSERT INTO "events" VALUES(6,1.79819090757841467862e+09,'site_joined','{"key":"515734bc1ec8d64a20ef5e39f70eaca0aacf8987393d942813b698064218bc46","name":"hungary","origin":"ipv4:127.0.0.1:36694","signing_key":"fb77efab7980589113ea01c5d00afb6321be03dbd08cd290dc34bdd65a2622e0","state":"active"}','3b1a759d86762e1b1aafbd0694cc0b1ca58f9252542e4b700d2ddfa531887a45');
INSERT INTO "events" VALUES(7,1.79819090758605575563e+09,'site_certified','{"expires":1798795707.0,"key":"515734bc1ec8d64a20ef5e39f70eaca0aacf8987393d942813b698064218bc46","name":"hungary"}','a687d77c833d19eb72aea5d6036b6a509c1e0fab823c958a221649a60faa0f6f');
INSERT INTO "events" VALUES(8,1.79819090770056533813e+09,'site_invited','{"approved":true,"expires":1798194507.7004874,"name":"switzerland"}','c7b9a240c0c81ca240452a6463a2bc25af54ae51beb2c2143ce96e57acadad5c');
INSERT INTO "events" VALUES(9,1.79819090786482381821e+09,'site_joined','{"key":"53158e8c46b666d9ac421bace333bea12bd8c1697ccbc537a0eb937a8a5ae0bd","name":"switzerland","origin":"ipv4:127.0.0.1:36724","signing_key":"a483a1be3b626d678c5a21c3eedbfc650a9c44178b0b7cfa9d05dcd1a1baa78a","state":"active"}','b008552432b0711d9427d3fa3072cf0610005c7ee45a8e3457692bcca6a54005');
INSERT INTO "events" VALUES(10,1.79819090787070822714e+09,'site_certified','{"expires":1798795707.0,"key":"53158e8c46b666d9ac421bace333bea12bd8c1697ccbc537a0eb937a8a5ae0bd","name":"switzerland"}','9a65b14fd5dbbc24d8ca12448282e6353a627e9f549efa0c0192303e5f4c494a');
INSERT INTO "events" VALUES(11,1.7981909079728403091e+09,'site_invited','{"approved":true,"expires":1798194507.9727178,"name":"va-long-beach"}','3d113eeecb2aeea25b9425744cda5a5b0bfa246969e54502dda26a8b719c89ec');
INSERT INTO "events" VALUES(12,1.79819090810655736922e+09,'site_joined','{"key":"de98ff766947e97c71f1411b4e071f9d1aab2076d4633190131a0ccd84062640","name":"va-long-beach","origin":"ipv4:127.0.0.1:36742","signing_key":"be3a3c5478f762cdbe5393ccfb22c12221d18b0e7f153c4ed3e2d7e1e6450b27","state":"active"}','df6db70d555ccca5ea6d62623c91bb95601dc58488b59dbe8da657b7992d5654');
INSERT INTO "events" VALUES(13,1.79819090812308216096e+09,'site_certified','{"expires":1798795708.0,"key":"de98ff766947e97c71f1411b4e071f9d1aab2076d4633190131a0ccd84062640","name":"va-long-beach"}','dd4f7160ce9b84d48ed86eb9e4d6e7766a0f43dde64245bcb4c56ac7facff4ca');
INSERT INTO "events" VALUES(14,1.79819090829900884629e+09,'roster_published','{"sha256":"1a032e136776e0d57717fbdfb622558c879223f699d8996a73ad9ad49e6d2515","sites":4,"version":1}','5ba18749f3e28341ca54ebecc4ce75e535fd75c412b8becde9c4b18113ac87bd');
INSERT INTO "events" VALUES(15,1.79819090836237144466e+09,'query_created','{"name":"scaling","query":"b30a3bcbf488","sha256":"720043f1f1796b092df2a530e0b765bf8fe80e5b0b228f6852c23a9c226325ba"}','73dd96b3316efa3dad8cef3b2da252666f4fdafb9a7ee13f217c949e6bc05ca6');
INSERT INTO "events" VALUES(16,1.79819092708926606179e+09,'query_asked','{"query":"b30a3bcbf488","sites":["cleveland","hungary","switzerland","va-long-beach"]}','9c2e8b1ceb754e911f1970efb4647372b881249278c130c5e7b78633e0730d54');
INSERT INTO "events" VALUES(17,1.79819092753931784626e+09,'query_accepted','{"code":"","query":"b30a3bcbf488","site":"cleveland"}','aa30d5c118c0f3b120c2614db89fed109e916820e1268cc6b332557d8cf99a4f');
INSERT INTO "events" VALUES(18,1.79819092754019069667e+09,'query_accepted','{"code":"","query":"b30a3bcbf488","site":"hungary"}','ec3e2246e002a5217097267d4b5a040f2ce46e5177a3fab3dd853481090cc4af');
INSERT INTO "events" VALUES(19,1.79819092754155087469e+09,'query_accepted','{"code":"","query":"b30a3bcbf488","site":"switzerland"}','53f08f29fe3edce016c5375b5d80ee8b09d996054c5cd19a065cea4659c720bd');
INSERT INTO "events" VALUES(20,1.79819092754220890995e+09,'query_accepted','{"code":"","query":"b30a3bcbf488","site":"va-long-beach"}','cfebc75a48126653d774c9c28333f75c4d6a5204fa28473c4e69b932c7d8dce6');
INSERT INTO "events" VALUES(21,1.79819092786738109592e+09,'query_answered','{"answer_sha256":"52a0b8eb25b2390bc506a4d1e1e587e0a0ab2b0d77e60e8ee783a1fdb2ff6d3d","epsilon":null,"query":"b30a3bcbf488","sites":4}','daf1ebe17f0fed50bd5d94417fea4c0a19b78d8a6b645a05b0fb4c40da09da89');
INSERT INTO "events" VALUES(22,1.79819092798837661746e+09,'run_created','{"plan":"heart","run":"41c765b79e73"}','f697bdd542812f6e9430162d25362c7aa0f61a3976be07afedbf4a8dd966b6f4');
INSERT INTO "events" VALUES(23,1.79819092799482870099e+09,'run_running','{"reason":"","run":"41c765b79e73"}','9eec9e52203bb74890bbd3a1443982651640000dd177ad23af1bf3ef4362a496');
INSERT INTO "events" VALUES(24,1.79819092800131583214e+09,'round_opened','{"cohort":["cleveland","hungary","switzerland","va-long-beach"],"round":1,"run":"41c765b79e73"}','7b72428ac5a378f73f91d951d0d2796493facbe0977e39672e59d64879f76d8b');
INSERT INTO "events" VALUES(25,1.79819094078178167341e+09,'work_accepted','{"code":"","phase":"train","round":1,"run":"41c765b79e73","site":"hungary"}','b4cd27ef1483b1d850040e414639028271c06d657b9d2215e479b8dcaa368b04');
INSERT INTO "events" VALUES(26,1.79819094229224538802e+09,'work_accepted','{"code":"","phase":"train","round":1,"run":"41c765b79e73","site":"va-long-beach"}','47f67e3c5456074c617012ea664338b72b27a5b6dc39b6e8a39072bfeb380b45');
INSERT INTO "events" VALUES(27,1.79819094245766258237e+09,'work_accepted','{"code":"","phase":"train","round":1,"run":"41c765b79e73","site":"cleveland"}','2efdc32be7538978e3eda5ed66580c3ec65ee613245ed719c55cf665fbf9511b');
INSERT INTO "events" VALUES(28,1.79819094271238946909e+09,'work_accepted','{"code":"","phase":"train","round":1,"run":"41c765b79e73","site":"switzerland"}','f5c41c18f6ca1934f09bfa1d385084d6c82fc0e6e153a3f3c21af5791fa9c525');
INSERT INTO "events" VALUES(29,1.79819094292195630077e+09,'round_closed','{"absent":[],"round":1,"run":"41c765b79e73"}','8026ceed79ae015596b37561e7950cade8289b7bdc227a03a76d46c211e2cbbe');
INSERT INTO "events" VALUES(30,1.79819094294857358931e+09,'round_committed','{"left_out":{},"model":"3c179a2b5ff8ef34d7e415373d8fe8b5e51d10af2c2f58701b7e75f139a542f6","round":1,"run":"41c765b79e73","weights":{"cleveland":null,"hungary":null,"switzerland":null,"va-long-beach":null}}','a1a2720767435c10aadbdba50de1ec220bd6da878828da4ac13d230fef411e94');
INSERT INTO "events" VALUES(31,1.79819094312109732623e+09,'work_accepted','{"code":"","phase":"evaluate","round":1,"run":"41c765b79e73","site":"hungary"}','38a0e0d3d407f4d280f6b4f40e3f274c05787cc51d49f7c601e98299d7369a79');
INSERT INTO "events" VALUES(32,1798190943.13812,'work_accepted','{"code":"","phase":"evaluate","round":1,"run":"41c765b79e73","site":"cleveland"}','8605d69860c5ef7e015b8a401659f9ef50da27647ed3fe9bc1695a7b06151450');
INSERT INTO "events" VALUES(33,1.79819094314091300962e+09,'work_accepted','{"code":"","phase":"evaluate","round":1,"run":"41c765b79e73","site":"switzerland"}','8c8cecbcf6b839a88bac6573249bf8056ffac518c4116f28a6c0fff500f20b35');
INSERT INTO "events" VALUES(34,1.79819094314791917796e+09,'work_accepted','{"code":"","phase":"evaluate","round":1,"run":"41c765b79e73","site":"va-long-beach"}','c6b3ff882d9b11702e12b076bc9b0840074441ca145bf35ea653a4c86602bc62');
INSERT INTO "events" VALUES(35,1.79819094315024065973e+09,'round_evaluated','{"metrics":{"accuracy":0.7959999999999999,"auc":0.846932411138866,"loss":0.580969940662384},"round":1,"run":"41c765b79e73"}','6aef628848bb1829f757024819a17e944290269809b256b60cdbd1edc8af0b51');
INSERT INTO "events" VALUES(36,1.79819094315535187716e+09,'round_opened','{"cohort":["cleveland","hungary","switzerland","va-long-beach"],"round":2,"run":"41c765b79e73"}','2fddf5b4b70dff5b1930d06b94f8deca9bfa4862895441687bef4fdf08262098');
INSERT INTO "events" VALUES(37,1.79819094374239158633e+09,'work_accepted','{"code":"","phase":"train","round":2,"run":"41c765b79e73","site":"cleveland"}','8e315da370189ca7e1caffe00b906aa688b1802f608a00f24ed885c7f1e442c6');
INSERT INTO "events" VALUES(38,1.7981909437572784424e+09,'work_accepted','{"code":"","phase":"train","round":2,"run":"41c765b79e73","site":"hungary"}','fd68f0354e64cf5511390ff4ba2398219668688cb30e3e1bcbd948ec74c52fa1');
INSERT INTO "events" VALUES(39,1.79819094376905679703e+09,'work_accepted','{"code":"","phase":"train","round":2,"run":"41c765b79e73","site":"va-long-beach"}','d04c716ef4fc44e627c53305f8011f93a5c71274d8d18039f1454e53b5591487');
INSERT INTO "events" VALUES(40,1.7981909437774755955e+09,'work_accepted','{"code":"","phase":"train","round":2,"run":"41c765b79e73","site":"switzerland"}','1f4a71f756047f9672f8dd0715fe1a174b6d48cfe0c3a32ddf81630434c88919');
INSERT INTO "events" VALUES(41,1.79819094390634536743e+09,'round_closed','{"absent":[],"round":2,"run":"41c765b79e73"}','efba86b7313d2c6f7eab57e19ca3492e27e67bf3619c77d8528dcd740cee4296');
INSERT INTO "events" VALUES(42,1.79819094392318463322e+09,'round_committed','{"left_out":{},"model":"2820b4018e4a00cee2822085dd1c8b7bfc88f4e5abaff3eeaf3c446297b8bce7","round":2,"run":"41c765b79e73","weights":{"cleveland":null,"hungary":null,"switzerland":null,"va-long-beach":null}}','248d57521d0c780f8d3e00562d1569a1b6a805eaee1bb09e74b1539fecc2c3d7');
INSERT INTO "events" VALUES(43,1.79819094410035252573e+09,'work_accepted','{"code":"","phase":"evaluate","round":2,"run":"41c765b79e73","site":"cleveland"}','a6cbf3ec0535af9bbee7cba80b1f4dcfb9d5446b6847aa5ebc02767387330b84');
INSERT INTO "events" VALUES(44,1.79819094411568975453e+09,'work_accepted','{"code":"","phase":"evaluate","round":2,"run":"41c765b79e73","site":"va-long-beach"}','57bc82f8448ce08d6121e01cfd937cd861edd43cd0e620e8fcc9e49fd6fc27e0');
INSERT INTO "events" VALUES(45,1.79819094412705302241e+09,'work_accepted','{"code":"","phase":"evaluate","round":2,"run":"41c765b79e73","site":"switzerland"}','eac4e3da9337579f0f35b60f95c9f614cacda2b49b8e4312e7263eeaf453ae0c');
INSERT INTO "events" VALUES(46,1.79819094413906359667e+09,'work_accepted','{"code":"","phase":"evaluate","round":2,"run":"41c765b79e73","site":"hungary"}','3f075db078221959a8a78e88d440e34e6d9f1706c5f52aa3044c084d659d3438');
INSERT INTO "events" VALUES(47,1798190944.14633,'round_evaluated','{"metrics":{"accuracy":0.7959999999999999,"auc":0.8447124992636669,"loss":0.5225688207149505},"round":2,"run":"41c765b79e73"}','e1b5db0820dc4bd6f339c0de1b4478f59aef17418431fcac459dca294ff3256e');
INSERT INTO "events" VALUES(48,1.79819094416418433189e+09,'run_finished','{"reason":"","run":"41c765b79e73"}','fb58f2d3dc94546f9161bb79f5b1e2116d0379b6336736ec932fe341c42c6f68');
INSERT INTO "events" VALUES(49,1.7981909496763484478e+09,'run_created','{"plan":"heart","run":"8ba8ba1185a1"}','6744f7b1aa21d7b6e832ba77b2ce27b910761b1412a87612cb816e4e1a0960a8');
INSERT INTO "events" VALUES(50,1.79819094967909431457e+09,'run_running','{"reason":"","run":"8ba8ba1185a1"}','283e8b3307276138d501ebd66cbc1574fbced4fa935403d69b5de10a92e5a8a6');
INSERT INTO "events" VALUES(51,1.79819094968338632576e+09,'round_opened','{"cohort":["cleveland","hungary","switzerland","va-long-beach"],"round":1,"run":"8ba8ba1185a1"}','440132e0d709e5bb21635e8cd21eba04bad90549b822274dbe61d20ad01ed01b');
INSERT INTO "events" VALUES(52,1.79819095034434390072e+09,'work_accepted','{"code":"","phase":"train","round":1,"run":"8ba8ba1185a1","site":"hungary"}','155e3c453392888d691b0e42c2b1833ef4f1ee9b413ea5b4aab94d081a6ac38c');
INSERT INTO "events" VALUES(53,1.79819095037798929218e+09,'work_accepted','{"code":"","phase":"train","round":1,"run":"8ba8ba1185a1","site":"cleveland"}','1a33feacef42a742c35394ca2e86892b214c775f8d73212552dc1725bef90e48');
INSERT INTO "events" VALUES(54,1.79819095040133166306e+09,'work_accepted','{"code":"","phase":"train","round":1,"run":"8ba8ba1185a1","site":"va-long-beach"}','26476cb75523184b6a1c2d8456e33242df96e6fdb11728f641bcf617c8249ea6');
INSERT INTO "events" VALUES(55,1.79819095043231034275e+09,'work_accepted','{"code":"","phase":"train","round":1,"run":"8ba8ba1185a1","site":"switzerland"}','889851e9f25a2e512461de7491f569bc36c36421dbe878048de71e3d9f08f164');
INSERT INTO "events" VALUES(56,1.79819095060794210431e+09,'round_closed','{"absent":[],"round":1,"run":"8ba8ba1185a1"}','53d92ab27bedef70e32c45596cb39f8326e2bb42e421e18353c55b991f587d40');
INSERT INTO "events" VALUES(57,1.79819095063545012478e+09,'round_committed','{"left_out":{},"model":"4bb4242180f2b7292803c4ef3826893566b53034b477efecbe67f8e19e443b5e","round":1,"run":"8ba8ba1185a1","weights":{"cleveland":null,"hungary":null,"switzerland":null,"va-long-beach":null}}','761d3a0f9b6b7195675ad8cdc98d248d0c3c3699a9a70ab6a75c503a1798a210');
INSERT INTO "events" VALUES(58,1.79819095064798665042e+09,'round_opened','{"cohort":["cleveland","hungary","switzerland","va-long-beach"],"round":2,"run":"8ba8ba1185a1"}','af17ca0a5eeac3f9555b24305d14fdb71da4fbb3c783ae2f0f7e9550169ae4bb');
INSERT INTO "events" VALUES(59,1.79819095134476971626e+09,'work_accepted','{"code":"","phase":"train","round":2,"run":"8ba8ba1185a1","site":"va-long-beach"}','cfe2579cfac640c6ed889e55558fc76b56cc3bac80e6f9ecfd87ca860629ff45');
INSERT INTO "events" VALUES(60,1.79819095136424732207e+09,'work_accepted','{"code":"","phase":"train","round":2,"run":"8ba8ba1185a1","site":"switzerland"}','5620d04caa7ad912cbe20490555b12c82c24e66fb267a9ca8bb3d1905bf3fe7b');
INSERT INTO "events" VALUES(61,1.79819095138941431044e+09,'work_accepted','{"code":"","phase":"train","round":2,"run":"8ba8ba1185a1","site":"cleveland"}','624cbe23fab9fa2abd604ed975bf2481a1e5a8109b49d85d729835fcf29f76ee');
INSERT INTO "events" VALUES(62,1.79819095139554834365e+09,'work_accepted','{"code":"","phase":"train","round":2,"run":"8ba8ba1185a1","site":"hungary"}','8dc665bff485061674d0b8bb07ab24c55305773a2fd8393795443b0cd569a53f');
INSERT INTO "events" VALUES(63,1.79819095155665278429e+09,'round_closed','{"absent":[],"round":2,"run":"8ba8ba1185a1"}','ee8aecbf603e1ce0090295b5cd56324f332d57e8a8f19ab06691043bc9c6b6ef');
INSERT INTO "events" VALUES(64,1.79819095157467269893e+09,'round_committed','{"left_out":{},"model":"074de2f7a9a65626302521ca898363272c3552bd3abad793f2a9b24101dae6e5","round":2,"run":"8ba8ba1185a1","weights":{"cleveland":null,"hungary":null,"switzerland":null,"va-long-beach":null}}','f6c1f173a574c24ab9bf95777198577e7692fa59e68f541664f33e596d4abd33');
INSERT INTO "events" VALUES(65,1.79819095158479022979e+09,'round_opened','{"cohort":["cleveland","hungary","switzerland","va-long-beach"],"round":3,"run":"8ba8ba1185a1"}','90d442c93680b35e5d860e5f3ba595405709251e629a672a12b4f3b8407803a3');
INSERT INTO "events" VALUES(66,1.79819095222916722296e+09,'work_accepted','{"code":"","phase":"train","round":3,"run":"8ba8ba1185a1","site":"va-long-beach"}','67a5147393c277dce632240d7db04c460fd77b968b2d79e2a154e9afa4d439e1');
INSERT INTO "events" VALUES(67,1.79819095223780941964e+09,'work_accepted','{"code":"","phase":"train","round":3,"run":"8ba8ba1185a1","site":"cleveland"}','e6f13027e357f92135628aa1de14e37da69a766cec02bffc3242edb7a13ee0e3');
INSERT INTO "events" VALUES(68,1.79819095224782395363e+09,'work_accepted','{"code":"","phase":"train","round":3,"run":"8ba8ba1185a1","site":"switzerland"}','d4929c6acd80640afa9b0b2e8cc71e75359e97ac7cffdd0ebed7489642c1b93c');
INSERT INTO "events" VALUES(69,1.79819095228265309329e+09,'work_accepted','{"code":"","phase":"train","round":3,"run":"8ba8ba1185a1","site":"hungary"}','28ec8af689957d7182a9721ed91e0871d80c7453bf18dc575367bf264cedb16e');
INSERT INTO "events" VALUES(70,1.79819095243138933181e+09,'round_closed','{"absent":[],"round":3,"run":"8ba8ba1185a1"}','8b9971202019eeabbd35e6c283d7cdbadbbf68359e4143e5fb204aa3e0c4b4cb');
INSERT INTO "events" VALUES(71,1.79819095246242618554e+09,'round_committed','{"left_out":{},"model":"f4bc1a27d3bb591a546b19b7abc388bb9b1fca330b5e7949eeb7737e1b9ad3c9","round":3,"run":"8ba8ba1185a1","weights":{"cleveland":null,"hungary":null,"switzerland":null,"va-long-beach":null}}','9f8eedc77cc980be7923832d00a45c6675fd7be61f37367349a7d072fbfb2e86');
INSERT INTO "events" VALUES(72,1.79819095248126077654e+09,'round_opened','{"cohort":["cleveland","hungary","switzerland","va-long-beach"],"round":4,"run":"8ba8ba1185a1"}','3a70de8cb2f14770ad49ee1433934476e1239c36b60e09d47c1aa40c1de62607');
CREATE TABLE invitations (
        secret_sha256 TEXT PRIMARY KEY,
        name TEXT NOT NULL,
        role TEXT NOT NULL,
        approved INTEGER NOT NULL,
        expires REAL NOT NULL,
        key_sha256 TEXT
    ) STRICT;
CREATE TABLE members (
        name TEXT NOT NULL,
        role TEXT NOT NULL,
        state TEXT NOT NULL,
        request_pem TEXT NOT NULL,
        key_sha256 TEXT NOT NULL,
        origin TEXT NOT NULL,
        certificate_expires REAL,
        last_seen REAL, rejection_rate REAL NOT NULL DEFAULT 0, rounds_judged INTEGER NOT NULL DEFAULT 0, signing_key BLOB, peer_card BLOB,
        PRIMARY KEY (role, name)
    ) STRICT;
INSERT INTO "members" VALUES('operator','operator','active','','a872c02749dfa46ff48a263a7629467212d0a7dda35dc0f3f4bd8ac10135e320','this machine',1798795705.0,NULL,0.0,0,NULL,NULL);
INSERT INTO "members" VALUES('cleveland','site','active','-----BEGIN CERTIFICATE REQUEST-----
MIHPMHYCAQAwFDESMBAGA1UEAwwJY2xldmVsYW5kMFkwEwYHKoZIzj0CAQYIKoZI
zj0DAQcDQgAEXlfLpNxArp6Vs9X6cPEv9Rh54hd53XOFekJdqZEEkHH5C+zkXoZ8
JhWvkuxogCpi+nZHQsVkm4UPr8lLjcXEq6AAMAoGCCqGSM49BAMCA0kAMEYCIQDu
oWhBGqnccRda3vY+uPUkwR1Ia4FZgQjxAfqW5z9QtQIhAPDbn6mlZcnOYtnhPq2H
UziywKsSlqsndmY81VaU5NN/
-----END CERTIFICATE REQUEST-----
','e9512b97ca1bceeb06ad9a9c7dbbd0a2584ab0f6499b9ac07527ecd26422a57e','ipv4:127.0.0.1:36682',1798795707.0,NULL,0.0,5,X'988CA9CA9774C9E7D8E11EA7C6B1D7A1C4A67F7F1B956EED9F0EE0DE13D29D9B',NULL);
INSERT INTO "members" VALUES('hungary','site','active','-----BEGIN CERTIFICATE REQUEST-----
MIHLMHQCAQAwEjEQMA4GA1UEAwwHaHVuZ2FyeTBZMBMGByqGSM49AgEGCCqGSM49
AwEHA0IABHVXX/6ugR8/fotzgO6chg7k6LuQa/1XKhKpUzYi0WqGNomEbvCs3g+L
RhQWlhcybpuWIHr7My08DgTeTgDUSEigADAKBggqhkjOPQQDAgNHADBEAiAKSQsZ
YVSDxYgI6w2fKkwodyc19ojP08Xnnsxho9d58QIgS+a7WEx9mrEl7vCoJkKEdH9q
HhI9tbMkiAI1ChUJXXE=
-----END CERTIFICATE REQUEST-----
','515734bc1ec8d64a20ef5e39f70eaca0aacf8987393d942813b698064218bc46','ipv4:127.0.0.1:36694',1798795707.0,NULL,0.0,5,X'FB77EFAB7980589113EA01C5D00AFB6321BE03DBD08CD290DC34BDD65A2622E0',NULL);
INSERT INTO "members" VALUES('switzerland','site','active','-----BEGIN CERTIFICATE REQUEST-----
MIHPMHgCAQAwFjEUMBIGA1UEAwwLc3dpdHplcmxhbmQwWTATBgcqhkjOPQIBBggq
hkjOPQMBBwNCAAQqYmqSkj4x3t+2xQJNocSwkFXcrWLTH1fxZudM9gTABNCSYbo1
4XDUl/bZowC0ESSChrEMOpAJn5mZwr+Kd3PBoAAwCgYIKoZIzj0EAwIDRwAwRAIg
dMN98xRMIPft7qcG/8gucIg3WLeVSHzu3EFMYy3pvgUCIALEBYWoJ6rSHwfxB4Q/
IcrHTuBBHDCGY45rEMAOct3g
-----END CERTIFICATE REQUEST-----
','53158e8c46b666d9ac421bace333bea12bd8c1697ccbc537a0eb937a8a5ae0bd','ipv4:127.0.0.1:36724',1798795707.0,NULL,0.0,5,X'A483A1BE3B626D678C5A21C3EEDBFC650A9C44178B0B7CFA9D05DCD1A1BAA78A',NULL);
INSERT INTO "members" VALUES('va-long-beach','site','active','-----BEGIN CERTIFICATE REQUEST-----
MIHSMHoCAQAwGDEWMBQGA1UEAwwNdmEtbG9uZy1iZWFjaDBZMBMGByqGSM49AgEG
CCqGSM49AwEHA0IABKNsqGd49IGKIDj1HRbb+//eMRHHIv0SClxZVUm0wXua/nei
J913G3hU7L1+k4YcIkqxkzal9HpUVUSf/j0WuBKgADAKBggqhkjOPQQDAgNIADBF
AiEAw5vP9Y0/wqPa0aWwkwGeC9yz8s5lunda+J0VTqgPO2kCIHDyondIWdJCEQjN
VLCvsI31h+bKWPEOIwmn/yIB7/Zw
-----END CERTIFICATE REQUEST-----
','de98ff766947e97c71f1411b4e071f9d1aab2076d4633190131a0ccd84062640','ipv4:127.0.0.1:36742',1798795708.0,NULL,0.0,5,X'BE3A3C5478F762CDBE5393CCFB22C12221D18B0E7F153C4ED3E2D7E1E6450B27',NULL);
CREATE TABLE noise_secrets (
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        secret BLOB NOT NULL,
        PRIMARY KEY (run, round),
        FOREIGN KEY (run, round) REFERENCES rounds
    ) STRICT;
CREATE TABLE participations (
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        phase TEXT NOT NULL,
        site TEXT NOT NULL,
        verdict TEXT NOT NULL,
        code TEXT NOT NULL,
        reason TEXT NOT NULL,
        num_examples INTEGER NOT NULL,
        num_steps INTEGER NOT NULL,
        sha256 TEXT,
        metrics TEXT NOT NULL, weight REAL, score REAL, summed INTEGER NOT NULL DEFAULT 0, combined_in INTEGER, clock INTEGER NOT NULL DEFAULT 0, seal TEXT NOT NULL DEFAULT '',
        PRIMARY KEY (run, round, phase, site),
        FOREIGN KEY (run, round) REFERENCES rounds
    ) STRICT;
INSERT INTO "participations" VALUES('41c765b79e73',1,'train','cleveland','accepted','','',0,0,'6c4536eb85013845be9eb94f53c056d17d6e7f9dfe0c7537df29a3a4e1dc8409','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',1,'train','hungary','accepted','','',0,0,'14a523d3d7c1fd97d12014d93983a844298d3a6c3644c25985915468aad917ce','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',1,'train','switzerland','accepted','','',0,0,'cb56a263d65f7115103cb9b302aae46eeb48ab26073d54d32c41d62a64ae1d1b','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',1,'train','va-long-beach','accepted','','',0,0,'ba37bddf8d17d7c12dd865d585047e8727ad36ac3f6c82a491b48bd67567efcd','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',1,'evaluate','cleveland','accepted','','',103,0,NULL,'{"accuracy": 0.8155339805825242, "auc": 0.8947568389057751, "loss": 0.5827943086624146}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',1,'evaluate','hungary','accepted','','',88,0,NULL,'{"accuracy": 0.8181818181818182, "auc": 0.9085399449035813, "loss": 0.5526126623153687}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',1,'evaluate','switzerland','accepted','','',15,0,NULL,'{"accuracy": 0.8666666666666667, "loss": 0.5876483917236328}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',1,'evaluate','va-long-beach','accepted','','',44,0,NULL,'{"accuracy": 0.6818181818181818, "auc": 0.611764705882353, "loss": 0.6311370730400085}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',2,'train','cleveland','accepted','','',0,0,'cc65017bf225349aab8abf7ee79df9c1982691f887cd081263af0023ee6bd34c','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',2,'train','hungary','accepted','','',0,0,'4ee688a1429a689fd9ace46b2eac4db5c70c052cf95ef85125bcaa890c55ad3c','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',2,'train','switzerland','accepted','','',0,0,'70d83fb01ec17f601764684880dee314b84a36003b96b59c2b3d8132ee636a1c','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',2,'train','va-long-beach','accepted','','',0,0,'d110ab5d189033680fefe1cc96464c8b2a3d968bd3a83d571341daba6b8fe492','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',2,'evaluate','cleveland','accepted','','',103,0,NULL,'{"accuracy": 0.8155339805825242, "auc": 0.8936170212765957, "loss": 0.5226773619651794}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',2,'evaluate','hungary','accepted','','',88,0,NULL,'{"accuracy": 0.8181818181818182, "auc": 0.9068870523415978, "loss": 0.48025596141815186}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',2,'evaluate','switzerland','accepted','','',15,0,NULL,'{"accuracy": 0.8666666666666667, "loss": 0.5251632928848267}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('41c765b79e73',2,'evaluate','va-long-beach','accepted','','',44,0,NULL,'{"accuracy": 0.6818181818181818, "auc": 0.6058823529411764, "loss": 0.6060559749603271}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',1,'train','cleveland','accepted','','',0,0,'1738d91ae4a6c9574f5f570ea851ec71b34264460b86bc2f64f7444b2edc0bc9','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',1,'train','hungary','accepted','','',0,0,'304c654a25dceafb59c803a42dc3c54171bc35e0883632ef0d66877591bc4f7b','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',1,'train','switzerland','accepted','','',0,0,'c1e393dfb47d3c8db825c9844a84f302484fd43b938c62220889ab11fc8850ed','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',1,'train','va-long-beach','accepted','','',0,0,'f80d5ad78ec3c70779cef56b50cae40c8368437c82a88afbde33d1d9961c9af9','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',2,'train','cleveland','accepted','','',0,0,'e6aa62a9c764651cc6239a350882f125aa4407080cca63b97ad5b8de19b66d15','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',2,'train','hungary','accepted','','',0,0,'026cfee9bf8367e72d0e9cb8ab880db20451a63277fa45efdce4050f7faa2ed8','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',2,'train','switzerland','accepted','','',0,0,'1030b62c3ec815babbe9c557554dc88c6771b4481819d3dde3574eba8d969e52','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',2,'train','va-long-beach','accepted','','',0,0,'7141f4991df35ca88abcdc77045e99a123c82ea6fb1bc3f831a31732f003f11c','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',3,'train','cleveland','accepted','','',0,0,'61a5cebd1ce68d249566dc3505863581b611cbd589b1eb205e435c480ec20e52','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',3,'train','hungary','accepted','','',0,0,'0cd7f742a63acf56d641c6c8e5eaaf2094274b80ed9b8944577401b31cee4265','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',3,'train','switzerland','accepted','','',0,0,'5b78c08a2a24e7bbc0f3a5c73d1c1257310a4ea78c4a798c95df10ac344bf051','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',3,'train','va-long-beach','accepted','','',0,0,'8e7414466faa885a9dd686ae66fba1b76599cb49f0ef7b2eee4d1fa2b613609f','{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',4,'train','cleveland','asked','','',0,0,NULL,'{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',4,'train','hungary','asked','','',0,0,NULL,'{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',4,'train','switzerland','asked','','',0,0,NULL,'{}',NULL,NULL,0,NULL,0,'');
INSERT INTO "participations" VALUES('8ba8ba1185a1',4,'train','va-long-beach','asked','','',0,0,NULL,'{}',NULL,NULL,0,NULL,0,'');
CREATE TABLE queries (
        id TEXT PRIMARY KEY,
        name TEXT NOT NULL,
        state TEXT NOT NULL,
        reason TEXT NOT NULL,
        query_json TEXT NOT NULL,
        created REAL NOT NULL,
        finished REAL,
        attempt INTEGER NOT NULL,
        answer_json TEXT NOT NULL
    ) STRICT;
INSERT INTO "queries" VALUES('b30a3bcbf488','scaling','answered','','{"name":"scaling","questions":[{"column":"age","low":0.0,"high":120.0,"scale":1.0,"kind":"mean"},{"column":"age","low":0.0,"high":120.0,"scale":1.0,"kind":"variance"},{"column":"male","low":0.0,"high":1.0,"scale":1.0,"kind":"mean"},{"column":"male","low":0.0,"high":1.0,"scale":1.0,"kind":"variance"},{"column":"resting_bp_mmhg","low":0.0,"high":300.0,"scale":1.0,"kind":"mean"},{"column":"resting_bp_mmhg","low":0.0,"high":300.0,"scale":1.0,"kind":"variance"},{"column":"cholesterol_mg_dl","low":0.0,"high":700.0,"scale":1.0,"kind":"mean"},{"column":"cholesterol_mg_dl","low":0.0,"high":700.0,"scale":1.0,"kind":"variance"},{"column":"fasting_sugar_over_120","low":0.0,"high":1.0,"scale":1.0,"kind":"mean"},{"column":"fasting_sugar_over_120","low":0.0,"high":1.0,"scale":1.0,"kind":"variance"},{"column":"max_heart_rate","low":0.0,"high":250.0,"scale":1.0,"kind":"mean"},{"column":"max_heart_rate","low":0.0,"high":250.0,"scale":1.0,"kind":"variance"},{"column":"exercise_angina","low":0.0,"high":1.0,"scale":1.0,"kind":"mean"},{"column":"exercise_angina","low":0.0,"high":1.0,"scale":1.0,"kind":"variance"},{"column":"st_depression","low":-10.0,"high":10.0,"scale":10.0,"kind":"mean"},{"column":"st_depression","low":-10.0,"high":10.0,"scale":10.0,"kind":"variance"},{"column":"chest_pain_2","low":0.0,"high":1.0,"scale":1.0,"kind":"mean"},{"column":"chest_pain_2","low":0.0,"high":1.0,"scale":1.0,"kind":"variance"},{"column":"chest_pain_3","low":0.0,"high":1.0,"scale":1.0,"kind":"mean"},{"column":"chest_pain_3","low":0.0,"high":1.0,"scale":1.0,"kind":"variance"},{"column":"chest_pain_4","low":0.0,"high":1.0,"scale":1.0,"kind":"mean"},{"column":"chest_pain_4","low":0.0,"high":1.0,"scale":1.0,"kind":"variance"},{"column":"resting_ecg_1","low":0.0,"high":1.0,"scale":1.0,"kind":"mean"},{"column":"resting_ecg_1","low":0.0,"high":1.0,"scale":1.0,"kind":"variance"},{"column":"resting_ecg_2","low":0.0,"high":1.0,"scale":1.0,"kind":"mean"},{"column":"resting_ecg_2","low":0.0,"high":1.0,"scale":1.0,"kind":"variance"}],"min_sites":4,"colluders":null,"deadline_seconds":300.0,"withhold_below":5,"records_per_person":1,"max_records_per_site":10000,"noise":null}',1.79819090836215829854e+09,1.79819092786722159382e+09,1,'{"answers": [{"kind": "mean", "column": "age", "estimates": [{"label": "mean", "value": 53.2469387755102, "low": 52.7469387755102, "high": 53.7469387755102}], "num_records": 490.0}, {"kind": "variance", "column": "age", "estimates": [{"label": "variance", "value": 89.39820491461892, "low": 79.69314251849381, "high": 99.10326731074402}], "num_records": 490.0}, {"kind": "mean", "column": "male", "estimates": [{"label": "mean", "value": 0.7714285714285715, "low": 0.27142857142857146, "high": 1.0}], "num_records": 490.0}, {"kind": "variance", "column": "male", "estimates": [{"label": "variance", "value": 0.1763265306122449, "low": 0.0, "high": 0.846239057946504}], "num_records": 490.0}, {"kind": "mean", "column": "resting_bp_mmhg", "estimates": [{"label": "mean", "value": 133.10204081632654, "low": 132.60204081632654, "high": 133.60204081632654}], "num_records": 490.0}, {"kind": "variance", "column": "resting_bp_mmhg", "estimates": [{"label": "variance", "value": 347.4018325697627, "low": 328.51311392899333, "high": 366.29055121053204}], "num_records": 490.0}, {"kind": "mean", "column": "cholesterol_mg_dl", "estimates": [{"label": "mean", "value": 219.5857142857143, "low": 219.0857142857143, "high": 220.0857142857143}], "num_records": 490.0}, {"kind": "variance", "column": "cholesterol_mg_dl", "estimates": [{"label": "variance", "value": 8519.569183673473, "low": 8427.017671314934, "high": 8612.120696032012}], "num_records": 490.0}, {"kind": "mean", "column": "fasting_sugar_over_120", "estimates": [{"label": "mean", "value": 0.15306122448979592, "low": 0.0, "high": 0.653061224489796}], "num_records": 490.0}, {"kind": "variance", "column": "fasting_sugar_over_120", "estimates": [{"label": "variance", "value": 0.1296334860474802, "low": 0.0, "high": 0.7396799914429364}], "num_records": 490.0}, {"kind": "mean", "column": "max_heart_rate", "estimates": [{"label": "mean", "value": 137.23469387755102, "low": 136.73469387755102, "high": 137.73469387755102}], "num_records": 490.0}, {"kind": "variance", "column": "max_heart_rate", "estimates": [{"label": "variance", "value": 647.7959391920034, "low": 622.0941035176949, "high": 673.4977748663119}], "num_records": 490.0}, {"kind": "mean", "column": "exercise_angina", "estimates": [{"label": "mean", "value": 0.40816326530612246, "low": 0.0, "high": 0.9081632653061225}], "num_records": 490.0}, {"kind": "variance", "column": "exercise_angina", "estimates": [{"label": "variance", "value": 0.24156601416076634, "low": 0.0, "high": 0.9830596704380028}], "num_records": 490.0}, {"kind": "mean", "column": "st_depression", "estimates": [{"label": "mean", "value": 0.9224489795918368, "low": 0.8724489795918368, "high": 0.9724489795918368}], "num_records": 490.0}, {"kind": "variance", "column": "st_depression", "estimates": [{"label": "variance", "value": 1.2112919616826323, "low": 1.0987332518190949, "high": 1.3238506715461698}], "num_records": 490.0}, {"kind": "mean", "column": "chest_pain_2", "estimates": [{"label": "mean", "value": 0.18775510204081633, "low": 0.0, "high": 0.6877551020408164}], "num_records": 490.0}, {"kind": "variance", "column": "chest_pain_2", "estimates": [{"label": "variance", "value": 0.15250312369845898, "low": 0.0, "high": 0.7930196069593566}], "num_records": 490.0}, {"kind": "mean", "column": "chest_pain_3", "estimates": [{"label": "mean", "value": 0.23469387755102042, "low": 0.0, "high": 0.7346938775510204}], "num_records": 490.0}, {"kind": "variance", "column": "chest_pain_3", "estimates": [{"label": "variance", "value": 0.17961266139108706, "low": 0.0, "high": 0.8534200013358868}], "num_records": 490.0}, {"kind": "mean", "column": "chest_pain_4", "estimates": [{"label": "mean", "value": 0.5306122448979592, "low": 0.030612244897959218, "high": 1.0}], "num_records": 490.0}, {"kind": "variance", "column": "chest_pain_4", "estimates": [{"label": "variance", "value": 0.2490628904623074, "low": 0.0, "high": 0.998124901100572}], "num_records": 490.0}, {"kind": "mean", "column": "resting_ecg_1", "estimates": [{"label": "mean", "value": 0.16122448979591836, "low": 0.0, "high": 0.6612244897959183}], "num_records": 490.0}, {"kind": "variance", "column": "resting_ecg_1", "estimates": [{"label": "variance", "value": 0.13523115368596417, "low": 0.0, "high": 0.7529690408909191}], "num_records": 490.0}, {"kind": "mean", "column": "resting_ecg_2", "estimates": [{"label": "mean", "value": 0.24489795918367346, "low": 0.0, "high": 0.7448979591836735}], "num_records": 490.0}, {"kind": "variance", "column": "resting_ecg_2", "estimates": [{"label": "variance", "value": 0.18492294877134527, "low": 0.0, "high": 0.864949632561253}], "num_records": 490.0}], "num_sites": 4, "epsilon": null, "delta": null}');
CREATE TABLE rosters (
        version INTEGER PRIMARY KEY,
        signed BLOB NOT NULL
    ) STRICT;
INSERT INTO "rosters" VALUES(1,X'056C6F63616C000000000000000100000004FB77EFAB7980589113EA01C5D00AFB6321BE03DBD08CD290DC34BDD65A2622E0BE3A3C5478F762CDBE5393CCFB22C12221D18B0E7F153C4ED3E2D7E1E6450B27988CA9CA9774C9E7D8E11EA7C6B1D7A1C4A67F7F1B956EED9F0EE0DE13D29D9BA483A1BE3B626D678C5A21C3EEDBFC650A9C44178B0B7CFA9D05DCD1A1BAA78A6C8CFE3D9D2F5FB1C859525CF0CF2C2D0AE867CA6A3D9D83D92FECB736480A81F17EAA0F7F796FB147DE5BAB48A71CEB0A96BECDD294E2FD13A97CF66688B201');
CREATE TABLE rounds (
        run TEXT NOT NULL REFERENCES runs,
        number INTEGER NOT NULL,
        state TEXT NOT NULL,
        reason TEXT NOT NULL,
        attempt INTEGER NOT NULL,
        target INTEGER NOT NULL,
        quorum INTEGER NOT NULL,
        available TEXT NOT NULL,
        base_sha256 TEXT NOT NULL,
        base_optimizer_sha256 TEXT,
        started REAL NOT NULL,
        finished REAL,
        model_sha256 TEXT,
        optimizer_sha256 TEXT,
        training_metrics TEXT NOT NULL,
        evaluation_metrics TEXT NOT NULL, base_aggregator_sha256 TEXT, aggregator_sha256 TEXT, protection TEXT NOT NULL DEFAULT '', account TEXT NOT NULL DEFAULT '', next_clip_norm REAL,
        PRIMARY KEY (run, number)
    ) STRICT;
INSERT INTO "rounds" VALUES('41c765b79e73',1,'evaluated','',1,4,4,'["cleveland", "hungary", "switzerland", "va-long-beach"]','f974cdb969c107ca876b9e0be785163ed6f4d31c6219a1616ef5ae6b2fe6a90c',NULL,1.79819092800099682811e+09,1.79819094315013813974e+09,'3c179a2b5ff8ef34d7e415373d8fe8b5e51d10af2c2f58701b7e75f139a542f6',NULL,'{}','{"accuracy": 0.7959999999999999, "auc": 0.846932411138866, "loss": 0.580969940662384}',NULL,NULL,'masks','',NULL);
INSERT INTO "rounds" VALUES('41c765b79e73',2,'evaluated','',1,4,4,'["cleveland", "hungary", "switzerland", "va-long-beach"]','3c179a2b5ff8ef34d7e415373d8fe8b5e51d10af2c2f58701b7e75f139a542f6',NULL,1798190943.15528,1.79819094414631080623e+09,'2820b4018e4a00cee2822085dd1c8b7bfc88f4e5abaff3eeaf3c446297b8bce7',NULL,'{}','{"accuracy": 0.7959999999999999, "auc": 0.8447124992636669, "loss": 0.5225688207149505}',NULL,NULL,'masks','',NULL);
INSERT INTO "rounds" VALUES('8ba8ba1185a1',1,'evaluated','',1,4,4,'["cleveland", "hungary", "switzerland", "va-long-beach"]','c3157ad9844e26bacb211c40cb5cf4c060d6d210cb2c9366416d2e7daf5cd570',NULL,1.79819094968332624439e+09,1.79819095063525557524e+09,'4bb4242180f2b7292803c4ef3826893566b53034b477efecbe67f8e19e443b5e',NULL,'{}','{}',NULL,NULL,'masks','',NULL);
INSERT INTO "rounds" VALUES('8ba8ba1185a1',2,'evaluated','',1,4,4,'["cleveland", "hungary", "switzerland", "va-long-beach"]','4bb4242180f2b7292803c4ef3826893566b53034b477efecbe67f8e19e443b5e',NULL,1.79819095064791107177e+09,1.79819095157453346257e+09,'074de2f7a9a65626302521ca898363272c3552bd3abad793f2a9b24101dae6e5',NULL,'{}','{}',NULL,NULL,'masks','',NULL);
INSERT INTO "rounds" VALUES('8ba8ba1185a1',3,'evaluated','',1,4,4,'["cleveland", "hungary", "switzerland", "va-long-beach"]','074de2f7a9a65626302521ca898363272c3552bd3abad793f2a9b24101dae6e5',NULL,1.79819095158473205562e+09,1.79819095246230220789e+09,'f4bc1a27d3bb591a546b19b7abc388bb9b1fca330b5e7949eeb7737e1b9ad3c9',NULL,'{}','{}',NULL,NULL,'masks','',NULL);
INSERT INTO "rounds" VALUES('8ba8ba1185a1',4,'collecting','',1,4,4,'["cleveland", "hungary", "switzerland", "va-long-beach"]','f4bc1a27d3bb591a546b19b7abc388bb9b1fca330b5e7949eeb7737e1b9ad3c9',NULL,1798190952.4812,NULL,NULL,NULL,'{}','{}',NULL,NULL,'masks','',NULL);
CREATE TABLE runs (
        id TEXT PRIMARY KEY,
        name TEXT NOT NULL,
        state TEXT NOT NULL,
        reason TEXT NOT NULL,
        plan_json TEXT NOT NULL,
        created REAL NOT NULL,
        initial_sha256 TEXT NOT NULL,
        best_sha256 TEXT,
        best_value REAL
    ) STRICT;
INSERT INTO "runs" VALUES('41c765b79e73','heart','finished','','{"name":"heart","task":"heart","model":"","rounds":2,"seed":0,"coordinator":"synchronous","buffer":null,"gossip":null,"protection":"masks","secure":{"clip_norm":1.0,"scale":null,"examples_per_weight":1,"min_sites":4,"colluders":null,"group_size":5,"regroup":"run","wrong_holders":null,"dropouts":null,"strict":false,"packing":null,"fallback":null,"noise":"none","noise_multiplier":0.0},"max_failed_rounds":3,"cohort":{"fraction":1.0,"count":null,"minimum":4,"over_selection":0.0,"quorum":null,"deadline_seconds":60.0,"round_seconds":null,"late":"drop","patience_seconds":null},"training":{"epochs":1,"steps":null,"batch_size":16,"optimizer":"sgd","learning_rate":0.05,"momentum":0.0,"weight_decay":0.0,"proximal_mu":0.0,"max_seconds":null,"max_gradient_norm":null,"schedule":"constant","warmup_steps":0},"aggregator":{"name":"mean","f":null,"m":null,"iterations":null,"clip":null,"selections":null,"coordinates":null,"parameters":{},"weighting":"examples","max_examples":1000000,"clip_norm":null,"reject_norm":null,"pre":[],"buckets":2,"reference":null,"buffers":"average"},"server_optimizer":{"name":"fedavg","learning_rate":1.0},"evaluation":{"every":1,"metric":"accuracy","goal":null,"target":null},"privacy":null}',1.79819092798829078668e+09,'f974cdb969c107ca876b9e0be785163ed6f4d31c6219a1616ef5ae6b2fe6a90c','3c179a2b5ff8ef34d7e415373d8fe8b5e51d10af2c2f58701b7e75f139a542f6',7.95999999999999929833e-01);
INSERT INTO "runs" VALUES('8ba8ba1185a1','heart','running','','{"name":"heart","task":"heart","model":"","rounds":8,"seed":0,"coordinator":"synchronous","buffer":null,"gossip":null,"protection":"masks","secure":{"clip_norm":1.0,"scale":null,"examples_per_weight":1,"min_sites":4,"colluders":null,"group_size":5,"regroup":"run","wrong_holders":null,"dropouts":null,"strict":false,"packing":null,"fallback":null,"noise":"none","noise_multiplier":0.0},"max_failed_rounds":3,"cohort":{"fraction":1.0,"count":null,"minimum":4,"over_selection":0.0,"quorum":null,"deadline_seconds":60.0,"round_seconds":null,"late":"drop","patience_seconds":null},"training":{"epochs":null,"steps":1,"batch_size":200,"optimizer":"sgd","learning_rate":0.3,"momentum":0.0,"weight_decay":0.0,"proximal_mu":0.0,"max_seconds":null,"max_gradient_norm":null,"schedule":"constant","warmup_steps":0},"aggregator":{"name":"mean","f":null,"m":null,"iterations":null,"clip":null,"selections":null,"coordinates":null,"parameters":{},"weighting":"examples","max_examples":1000000,"clip_norm":null,"reject_norm":null,"pre":[],"buckets":2,"reference":null,"buffers":"average"},"server_optimizer":{"name":"fedavg","learning_rate":1.0},"evaluation":{"every":0,"metric":"loss","goal":null,"target":null},"privacy":{"unit":"example","clip_norm":1.0,"noise_multiplier":null,"target_epsilon":8.0,"delta":0.00001,"clipping":"flat","quantile":0.5,"clip_learning_rate":0.2,"clipper":"auto"}}',1.79819094967631793024e+09,'c3157ad9844e26bacb211c40cb5cf4c060d6d210cb2c9366416d2e7daf5cd570',NULL,NULL);
CREATE TABLE secure_messages (
        seq INTEGER PRIMARY KEY,
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        attempt INTEGER NOT NULL,
        message BLOB,
        words BLOB,
        FOREIGN KEY (run, round, attempt) REFERENCES secure_sessions
    ) STRICT;
CREATE TABLE secure_sessions (
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        attempt INTEGER NOT NULL,
        descriptor BLOB NOT NULL,
        roster_version INTEGER NOT NULL REFERENCES rosters,
        secret BLOB NOT NULL,
        blamed BLOB NOT NULL,
        over INTEGER NOT NULL,
        PRIMARY KEY (run, round, attempt)
    ) STRICT;
INSERT INTO "secure_sessions" VALUES('b30a3bcbf488',1,1,X'000101056C6F63616C0C623330613362636266343838000000000000000100000001011A032E136776E0D57717FBDFB622558C879223F699D8996A73AD9AD49E6D25150000000418729B08B02204A6FC4BD11551C52129260577BF8704A6CA6A3504F519D13C66CD357A1790486E7C3B5051D2BFB56DC1CE67941A9AE9C43E13C5C4D5CC67335E0000000000000041720043F1F1796B092DF2A530E0B765BF8FE80E5B0B228F6852C23A9C226325BA720043F1F1796B092DF2A530E0B765BF8FE80E5B0B228F6852C23A9C226325BA720043F1F1796B092DF2A530E0B765BF8FE80E5B0B228F6852C23A9C226325BA4041D24101100000003FF000000000000000000000000000000300000001000000010373756D0000000400000004000000050000012C0000012C0000012C0000012C0000012C00000000000000000000000000000000000000000000000000000000000000',1,X'',X'',1);
INSERT INTO "secure_sessions" VALUES('41c765b79e73',1,1,X'000101056C6F63616C0C343163373635623739653733000000000000000100000001011A032E136776E0D57717FBDFB622558C879223F699D8996A73AD9AD49E6D25150000000418729B08B02204A6FC4BD11551C52129260577BF8704A6CA6A3504F519D13C66CD357A1790486E7C3B5051D2BFB56DC1CE67941A9AE9C43E13C5C4D5CC67335E000000000000000E30FA8D5BCFDAEE5579C26D97C407F5ECE57223EFF656EE0A06CC8C6D4C1DD74EF974CDB969C107CA876B9E0BE785163ED6F4D31C6219A1616EF5AE6B2FE6A90C2B89AD062822FEF855609F8057B97FB446FC4FB5258BAFFDF8487BB641C92840203FF000000000000041100000000000000100000000000000030000000100000001046D65616E0000000400000004000000050000003C0000003C0000003C0000003C0000003C00000000000000000000000000000000000000000000000000000000000000',1,X'',X'',1);
INSERT INTO "secure_sessions" VALUES('8ba8ba1185a1',1,1,X'000101056C6F63616C0C386261386261313138356131000000000000000100000001011A032E136776E0D57717FBDFB622558C879223F699D8996A73AD9AD49E6D25150000000418729B08B02204A6FC4BD11551C52129260577BF8704A6CA6A3504F519D13C66CD357A1790486E7C3B5051D2BFB56DC1CE67941A9AE9C43E13C5C4D5CC67335E000000000000000E30FA8D5BCFDAEE5579C26D97C407F5ECE57223EFF656EE0A06CC8C6D4C1DD74EC3157AD9844E26BACB211C40CB5CF4C060D6D210CB2C9366416D2E7DAF5CD570F5E56031F1ECA991DBC2F73B03BF9B03F026FBFEF84ECE9E84114CD676376C6B203FF000000000000041100000000000000100000000000000030000000100000001046D65616E0000000400000004000000050000003C0000003C0000003C0000003C0000003C00000000000000000000000000000000000000000000000000000000000000',1,X'',X'',1);
INSERT INTO "secure_sessions" VALUES('8ba8ba1185a1',4,1,X'000101056C6F63616C0C386261386261313138356131000000000000000400000001011A032E136776E0D57717FBDFB622558C879223F699D8996A73AD9AD49E6D25150000000418729B08B02204A6FC4BD11551C52129260577BF8704A6CA6A3504F519D13C66CD357A1790486E7C3B5051D2BFB56DC1CE67941A9AE9C43E13C5C4D5CC67335E000000000000000E30FA8D5BCFDAEE5579C26D97C407F5ECE57223EFF656EE0A06CC8C6D4C1DD74EF4BC1A27D3BB591A546B19B7ABC388BB9B1FCA330B5E7949EEB7737E1B9AD3C918E89FFEA33C66DD8787121ABD5A8A1E8F5F0AF448A108CEFD12F3C50EFBC0BF203FF000000000000041100000000000000100000000000000030000000100000001046D65616E0000000400000004000000050000003C0000003C0000003C0000003C0000003C00000000000000000000000000000000000000000000000000000000000000',1,X'F3CAD373A915B97FE4192DBA739AC51364CBF37F062EAFB5EBE198F8728D973C',X'',0);
COMMIT;
PRAGMA user_version = 9;
