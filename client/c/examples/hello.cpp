// Stores a checkpoint with a multipart upload, and reads it back into existing memory.
//
//     tenfour up --rdma                                    # in another terminal; export the keys that it prints
//     c++ -std=c++20 hello.cpp $(pkg-config --cflags --libs tenfour) -o hello
//     ./hello tcp:127.0.0.1:9100
//     ./hello http://127.0.0.1:9000
#include <iostream>
#include <numeric>
#include <tenfour.hpp>

int main(int argc, char **argv) {
    if (argc != 2) {
        std::cerr << "usage: " << argv[0] << " ENDPOINT, such as tcp:127.0.0.1:9100 or http://127.0.0.1:9000\n";
        return 2;
    }
    const std::string address = argv[1], bucket = "hello-cpp";
    try {
        tenfour::Config config; // Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
        if (address.starts_with("http")) config.http = address;
        else config.endpoints = {address};
        tenfour::Client client(config);
        client.create_bucket(bucket);

        std::vector<float> weights(3 << 20);
        std::iota(weights.begin(), weights.end(), 0.0F);
        const std::span<const std::byte> bytes = std::as_bytes(std::span(weights));
        const std::size_t half = 6 << 20;
        tenfour::Upload upload = client.upload(bucket, "step-1", {.headers = {{"x-amz-meta-step", "1"}}});
        upload.part(1, bytes.first(half));
        upload.part(2, bytes.subspan(half));
        const tenfour::Object stored = upload.complete();

        std::vector<float> restored(weights.size());
        const tenfour::Object read = client.get_into(bucket, "step-1", std::as_writable_bytes(std::span(restored)));
        if (restored != weights) throw std::runtime_error("the restored weights differ from the stored ones");
        std::cout << read.count << " bytes of step " << read.headers.at("x-amz-meta-step") << ", over " << stored.transport << '\n';

        client.list(bucket, {}, [&](const tenfour::Entry &entry) { std::cout << entry.key << ": " << entry.size << " bytes\n"; });
        client.remove(bucket, "step-1");
        client.delete_bucket(bucket);
    } catch (const tenfour::Error &error) {
        std::cerr << error.what() << '\n';
        return 1;
    }
}
